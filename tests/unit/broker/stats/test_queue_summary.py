"""Tests that the shared queue summary is correct and fresh, and that its cost depends on what has changed."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, complete, fail, id_of, task, task_id
from tq.broker.stats import queue_summary
from tq.protocol import messages as m
from tq.sim.random import SeededRandom
from tq.statemachine.views import queries

MANY = 300


@pytest.fixture
def world() -> BrokerRig:
    return BrokerRig()


def looked_at(world: BrokerRig, min_index: int = 0) -> queue_summary.QueueSummary:
    making = world.broker.statistics.queue_summary.get(min_index)
    while True:
        try:
            next(making)
        except StopIteration as end:
            look: queue_summary.QueueSummary = end.value
            return look


def scanned(world: BrokerRig) -> list[dict[str, Any]]:
    broker = world.broker
    rows = [row for page in queries.queue_pages(broker.txn, broker.replica.log_time.now_ms()) for _number, row in page]
    return sorted(rows, key=lambda row: str(row["name"]))


def fill(world: BrokerRig, n: int = MANY) -> Any:
    client = world.connect()
    client.submit(*[task(at, queue=f"queue-{at:03}") for at in range(n)])
    return client


def test_summary_always_matches_a_full_scan(world: BrokerRig) -> None:
    client, random = world.connect(), SeededRandom(7)
    session = client.register(types=("work", "other"), queues=("a", "b", "c"))
    held: list[list[Any]] = []
    for step in range(1, 300):
        queue = "abc"[random.below(3)]
        match random.below(9):
            case 0 | 1 | 2:
                fields: dict[str, Any] = {"delay_ms": 500} if random.below(4) == 0 else {}
                client.submit(task(step, "work" if step % 3 else "other", queue=queue, **fields))
            case 3:
                held += client.claim(session, step, 3)
            case 4 | 5 if held:
                grant = held.pop()
                client.report(session, complete(grant) if step % 2 else fail(grant, permanent=step % 4 == 0))
            case 6:
                client.call(m.CancelTask, [task_id(random.below(step))], 0)
            case 7:
                changes = {"paused": bool(random.below(2))} if step % 2 else {"max_length": random.below(9) + 50}
                client.call(m.SetQueue, b"operation%07d" % step, queue, changes, "me")
            case _:
                world.advance_ms(queue_summary.CACHE_MS)
                client.heartbeat(session, *[[id_of(grant), grant[3]] for grant in held])
        assert client.call(m.Queues).queues == scanned(world), step


def test_removed_queue_disappears(world: BrokerRig) -> None:
    client = fill(world, 2)
    assert len(looked_at(world).rows) == 2
    client.call(m.CancelTask, [task_id(0)], 0)
    client.call(m.PurgeTasks, b"purge".ljust(16), [task_id(0)], None)
    assert [row["name"] for row in looked_at(world).rows] == ["queue-001"]


def test_summary_is_cached_for_a_second_unless_min_index_is_newer(world: BrokerRig) -> None:
    client = fill(world)
    first = looked_at(world)
    assert looked_at(world) is first
    client.submit(*[task(at, queue=f"queue-{at:03}") for at in range(MANY, 2 * MANY)])
    assert looked_at(world) is first
    assert len(looked_at(world, world.broker.applied_index).rows) == 2 * MANY
    world.clock.advance_ms(queue_summary.CACHE_MS)
    assert looked_at(world).rows[0]["oldest_ready_age_ms"] == queue_summary.CACHE_MS


def test_unchanged_queues_are_not_read_again(world: BrokerRig) -> None:
    client = fill(world)
    whole = count_bytecodes(lambda: looked_at(world))
    client.submit(task(MANY, queue="queue-007"))
    assert count_bytecodes(lambda: looked_at(world)) < whole / 5


def test_disconnected_caller_does_not_block_a_refresh(world: BrokerRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "PAGE_READS", 20)
    fill(world)
    leaves = world.broker.statistics.queue_summary.get()
    next(leaves)
    del leaves
    assert len(looked_at(world).rows) == MANY


def test_concurrent_callers_share_one_refresh(world: BrokerRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "PAGE_READS", 20)
    fill(world)
    askers = [world.broker.statistics.queue_summary.get() for _ in range(10)]
    found: list[queue_summary.QueueSummary] = []
    pieces = 0
    while askers:
        for asker in list(askers):
            try:
                next(asker)
                pieces += 1
            except StopIteration as end:
                found.append(end.value)
                askers.remove(asker)
    assert len(found) == 10
    assert all(look is found[0] for look in found)
    assert pieces < 2 * MANY * queries.QUEUE_COST / 20 + 10


def test_replaced_state_refreshes_all_queues(world: BrokerRig) -> None:
    fill(world)
    looked_at(world)
    world.broker.replica.applier.checkpoint()
    world.broker.replica.applier.on_state_replaced()
    assert looked_at(world, world.broker.applied_index).rows == scanned(world)
