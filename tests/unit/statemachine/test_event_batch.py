"""The compact list of the events that one log entry causes."""

import pytest

from tq.statemachine.event_batch import EventBatch, EventRow

A, B, C = b"a" * 16, b"b" * 16, b"c" * 16


def test_events_keep_insertion_order() -> None:
    events = EventBatch()
    events.add_many(1, [A, B], 5, 6)
    ids, fences = events.start_run(2, 5, 6)
    for id, fence in ((A, 100), (B, 101)):
        ids.append(id)
        fences.append(fence)
    events.add(3, C, 7, 8, 102, "why")
    assert list(events) == [
        (1, A, 5, 6, 0, None),
        (1, B, 5, 6, 0, None),
        (2, A, 5, 6, 100, None),
        (2, B, 5, 6, 101, None),
        (3, C, 7, 8, 102, "why"),
    ]
    assert len(events) == 5
    singly = EventBatch()
    for kind, id, queue, type_, fence, extra in events:
        singly.add(kind, id, queue, type_, fence, extra)
    assert singly == events
    singly.add(4, A, 5, 6, 0)
    assert singly != events


@pytest.mark.parametrize(
    ("last", "run_count"),
    [
        ((1, B, 5, 6, 101, 0), 1),
        ((2, B, 5, 6, 101, 0), 2),
        ((1, B, 7, 6, 101, 0), 2),
        ((1, B, 5, 7, 101, 0), 2),
        ((1, B, 5, 6, 101, False), 2),
    ],
)
def test_only_similar_events_share_a_run(last: EventRow, run_count: int) -> None:
    events, first = EventBatch(), (1, A, 5, 6, 100, 0)
    events.add(*first)
    events.add(*last)
    assert (list(events), len(events.runs)) == ([first, last], run_count)
    events.add_many(3, [C], 5, 6)
    events.add(*last)
    assert list(events) == [first, last, (3, C, 5, 6, 0, None), last]


def test_events_are_counted_by_kind_and_queue() -> None:
    events = EventBatch()
    events.add_many(1, [A, B], 5, 6)
    events.add(1, C, 5, 9, 0)
    events.add(1, C, 6, 9, 0)
    assert events.count_by_kind_and_queue() == {(1, 5): 3, (1, 6): 1}


def test_empty_batch_has_no_events() -> None:
    events = EventBatch()
    assert not events
    assert list(events) == []
    assert events.count_by_kind_and_queue() == {}
