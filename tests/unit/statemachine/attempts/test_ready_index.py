"""The ready index always has the first task of each queue and type, and reads the store only when it must."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.statemachine.driver import Driver
from tq.statemachine.attempts.ready_index import ReadyIndex
from tq.statemachine.queues.counts import TaskCounts
from tq.store import keys
from tq.store.tables import Table

steps = st.lists(
    st.tuples(
        st.integers(0, 2), st.integers(0, 5), st.sampled_from([0, 100, 255]), st.booleans(), st.sets(st.integers(0, 5))
    ),
    max_size=40,
)


@settings(max_examples=100)
@given(steps)
def test_heads_track_additions_and_removals(script: list[tuple[int, int, int, bool, set[int]]]) -> None:
    txn = Driver().txn
    ready = ReadyIndex(txn, TaskCounts(txn))
    positions_by_pair: dict[tuple[int, int], list[bytes]] = {}
    for n, (queue, type_, priority, adds, query) in enumerate(script):
        queued = positions_by_pair.setdefault((queue, type_), [])
        if adds:
            position = keys.READY_POSITION.pack(255 - priority, n, 0)
            txn.put(Table.READY, keys.READY_PAIR.pack(queue, type_) + position, b"id")
            ready.add((queue, type_), 1, position)
            queued.append(position)
            queued.sort()
        elif queued:
            position = queued.pop(priority % len(queued))  # A cancellation can remove a task from the middle.
            txn.delete(Table.READY, keys.READY_PAIR.pack(queue, type_) + position)
            ready.remove((queue, type_), 1)
        expected_heads = {
            t: positions[0] for (q, t), positions in positions_by_pair.items() if q == queue and positions
        }
        assert [rank for rank, _ in ready.find_candidates([queue], query)] == (
            [0] if expected_heads.keys() & query else []
        )
        if expected_heads:
            assert list(ready.first_in_order(txn, queue, query)) == sorted(
                (expected_heads[t], t) for t in expected_heads.keys() & query
            )
            only = expected_heads.keys() & query
            assert ready.find_only_lane(queue, query) == (next(iter(only)) if len(only) == 1 else None)
    assert ready.counts_by_lane == {pair: len(positions) for pair, positions in positions_by_pair.items() if positions}


def test_removing_too_many_tasks_stops_the_node() -> None:
    txn = Driver().txn
    ready = ReadyIndex(txn, TaskCounts(txn))
    ready.add((0, 0), 1, keys.READY_POSITION.pack(0, 1, 0))
    with pytest.raises(AssertionError, match="ready count"):
        ready.remove((0, 0), 2)


def test_negative_count_stops_the_node() -> None:
    with pytest.raises(AssertionError, match="below zero"):
        TaskCounts(Driver().txn).add(keys.COUNT_FINISHED, -1)
