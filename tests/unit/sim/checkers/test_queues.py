"""The queue checkers, which use log events and client histories, report violations of queue settings."""

import json
from typing import Any

import pytest

from tq.limits import FENCE_ORDINALS
from tq.model.enums import EventKind
from tq.sim.checkers.history import check
from tq.sim.checkers.history_records import parse
from tq.sim.checkers.queues import QueueChecker
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.event_batch import EventBatch
from tq.statemachine.results import NO_TASK, NO_TYPE, ApplyResult

NAMES = ["mail", "other"]
Event = tuple[int, bytes, int, int, int, object]


def of_queue(kind: EventKind, *extra: object, queue: int = 0) -> Event:
    return (int(kind), NO_TASK, queue, NO_TYPE, 0, ["ana", *extra])


def of_task(kind: EventKind, id: bytes = b"a", queue: int = 0) -> Event:
    return (int(kind), id, queue, 0, 7, None)


PAUSED = of_queue(EventKind.QUEUE_PAUSED, None)
RESUMED = of_queue(EventKind.QUEUE_RESUMED)
STARTED = of_task(EventKind.STARTED)


def bounded(max_length: int | None) -> Event:
    return of_queue(EventKind.QUEUE_SET, {"max_length": max_length})


class Log:
    def __init__(self) -> None:
        self.promises = QueueChecker()
        self.index = 0

    def entry(self, *events: Event) -> None:
        self.index += 1
        self.again(self.index, *events)

    def again(self, index: int, *events: Event) -> None:
        happened = EventBatch()
        for kind, id, queue, type_, fence, extra in events:
            happened.add(kind, id, queue, type_, fence, extra)
        self.promises.check_entry(ApplyResult(index, 0, happened), NAMES.__getitem__)


def created(*ids: bytes, queue: int = 0) -> list[Event]:
    return [of_task(EventKind.CREATED, id, queue) for id in ids]


def test_grant_from_paused_queue_is_reported() -> None:
    log = Log()
    log.entry(*created(b"a"), PAUSED)
    with pytest.raises(InvariantViolation, match="'mail', which ana has paused"):
        log.entry(STARTED)


def test_event_order_within_entry_matters() -> None:
    log = Log()
    log.entry(*created(b"a", b"b"), STARTED, PAUSED, RESUMED, of_task(EventKind.STARTED, b"b"))
    assert log.promises.seen["pauses"] == 1
    with pytest.raises(InvariantViolation):
        log.entry(PAUSED, STARTED)


def test_other_queues_are_unaffected() -> None:
    log = Log()
    log.entry(PAUSED, *created(b"a", queue=1), of_task(EventKind.STARTED, queue=1))


def test_exceeding_max_length_is_reported() -> None:
    log = Log()
    log.entry(bounded(2), *created(b"a", b"b"), *created(b"c", queue=1))
    with pytest.raises(InvariantViolation, match="has 2 of 2"):
        log.entry(*created(b"d"))


@pytest.mark.parametrize(
    "kind", [EventKind.STARTED, EventKind.CANCELLED, EventKind.EXPIRED, EventKind.DEAD, EventKind.COMPLETED]
)
def test_dequeued_task_frees_capacity(kind: EventKind) -> None:
    log = Log()
    log.entry(bounded(1), *created(b"a"), of_task(kind), *created(b"b"))
    with pytest.raises(InvariantViolation):
        log.entry(*created(b"c"))


@pytest.mark.parametrize("kind", [EventKind.READY, EventKind.SCHEDULED])
def test_requeued_task_counts_once_and_may_exceed_limit(kind: EventKind) -> None:
    log = Log()
    log.entry(bounded(2), *created(b"a"), STARTED, *created(b"b"), of_task(kind), of_task(EventKind.READY))
    with pytest.raises(InvariantViolation, match="has 2 of 2"):
        log.entry(*created(b"c"))


def test_max_length_can_be_lowered_and_removed() -> None:
    log = Log()
    log.entry(*created(b"a", b"b", b"c"), bounded(1), of_task(EventKind.READY, b"a"))
    log.entry(bounded(None), *created(b"d"))
    log.entry(of_queue(EventKind.QUEUE_SET, {"timeout_ms": 5}), *created(b"e"))


@pytest.mark.parametrize("end", [EventKind.COMPLETED, EventKind.FAILED, EventKind.CRASHED, EventKind.RELEASED])
def test_exceeding_concurrency_is_reported(end: EventKind) -> None:
    log = Log()
    log.entry(*created(b"a", b"b", b"c"), of_queue(EventKind.QUEUE_SET, {"concurrency": 1}), STARTED)
    log.entry(of_task(end), of_task(EventKind.STARTED, b"b"))
    with pytest.raises(InvariantViolation, match="1 of 1 slots"):
        log.entry(of_task(EventKind.STARTED, b"c"))


def test_entry_is_checked_once() -> None:
    log = Log()
    log.entry(bounded(1), *created(b"a"))
    log.again(1, bounded(1), *created(b"a"))
    log.entry(STARTED, *created(b"b"))
    assert log.promises.seen == {"bounds": 1, "created under a bound": 2}


# ---- client histories ----


def queue_set(
    op: int, start: int, end: int | None, index: int = 0, *, paused: bool, by: str = "c"
) -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = [{"op": op, "by": by, "t": start, "call": "queue", "queue": "q", "paused": paused}]
    return lines if end is None else [*lines, {"op": op, "by": by, "t": end, "index": index}]


def granted(index: int, start: int = 500, end: int = 600) -> list[dict[str, Any]]:
    """Return a history in which one task in queue ``q`` is granted in the entry at ``index``."""
    task = ["a", "a", "t", "q", 150, False]
    return [
        {"op": 90, "by": "c", "t": 1, "call": "submit", "tasks": [task]},
        {"op": 90, "by": "c", "t": 2, "index": 1, "answers": ["created"]},
        {"op": 91, "by": "w", "t": start, "call": "claim"},
        {"op": 91, "by": "w", "t": end, "index": index, "grants": [["a", index * FENCE_ORDINALS, 1, 0]]},
    ]


def violations(*lines: list[dict[str, Any]]) -> list[str]:
    history = parse([[json.dumps(line) for part in lines for line in part]])
    return [str(violation) for violation in check(history, drained=False) if violation.rule == "paused"]


PAUSE = queue_set(1, 10, 20, 5, paused=True)


def test_grant_after_pause_is_reported() -> None:
    (violation,) = violations(PAUSE, granted(6))
    assert "index 6 from 'q', which c had paused by index 5" in violation


def test_grant_up_to_pause_entry_is_accepted() -> None:
    assert violations(PAUSE, granted(5)) == violations(PAUSE, granted(4)) == []


def test_grant_is_accepted_only_after_resume() -> None:
    """A resume sent after index 5 was seen may be entry 6. One sent after index 8 was seen cannot precede entry 9."""
    resume = queue_set(2, 30, 40, 9, paused=False)
    assert violations(PAUSE, resume, granted(6)) == []
    look = [
        {"op": 3, "by": "d", "t": 21, "call": "list", "min_index": 0},
        {"op": 3, "by": "d", "t": 22, "index": 8, "rows": []},
    ]
    assert violations(PAUSE, look, resume, granted(9)) == []
    assert len(violations(PAUSE, look, resume, granted(8))) == 1


def test_resume_without_response_may_apply_any_time_later() -> None:
    resume = queue_set(2, 30, None, paused=False)
    assert violations(PAUSE, resume, granted(600)) == []
    assert violations(PAUSE, resume, granted(6)) == [], "and at once"


def test_pause_without_response_may_not_have_applied() -> None:
    assert violations(queue_set(1, 10, None, paused=True), granted(6)) == []


def test_earlier_resume_is_ignored() -> None:
    resume = queue_set(2, 3, 4, 2, paused=False)
    assert len(violations(resume, PAUSE, granted(6))) == 1


def test_concurrent_resume_may_apply_after_pause() -> None:
    resume = queue_set(2, 15, 18, 4, paused=False, by="d")
    assert violations(PAUSE, resume, granted(6)) == []
