"""The key limit checker accepts logs that respect the limits, and reports logs that exceed them."""

from typing import Any

import pytest

from tq.model.enums import EventKind
from tq.model.task_spec import Spec
from tq.sim.checkers.limits import KeyLimitChecker
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.event_batch import EventBatch
from tq.statemachine.results import ApplyResult

STARTED, COMPLETED, FAILED = EventKind.STARTED, EventKind.COMPLETED, EventKind.FAILED


class Log:
    def __init__(self, **limits: Any) -> None:
        self.promises = KeyLimitChecker()
        self.limits = limits
        self.index = 0
        self.overruns: list[tuple[bytes, int]] = []

    def entry(self, time_ms: int, *events: tuple[EventKind, bytes]) -> None:
        self.index += 1
        happened = EventBatch()
        for kind, id in events:
            happened.add(int(kind), id, 0, 0, 7)
        applied = ApplyResult(self.index, time_ms, happened)
        self.promises.check_entry(applied, lambda id: Spec(id, "echo", b"")._replace(**self.limits), self.overruns)


def test_concurrency_key() -> None:
    log = Log(concurrency_key=("k", 2))
    log.entry(0, (STARTED, b"a"), (STARTED, b"b"), (FAILED, b"a"), (STARTED, b"c"))
    with pytest.raises(InvariantViolation, match=r"3 running .* 'k', whose limit is 2"):
        log.entry(0, (STARTED, b"d"))


def test_order_key() -> None:
    log = Log(order_key="k")
    log.entry(0, (STARTED, b"a"), (FAILED, b"a"), (STARTED, b"a"), (COMPLETED, b"a"), (STARTED, b"b"), (FAILED, b"b"))
    with pytest.raises(InvariantViolation, match="before 62 finished"):
        log.entry(0, (STARTED, b"c"))


@pytest.mark.parametrize("key", [{"order_key": "k"}, {"debounce": ("k", 1, 0)}, {"concurrency_key": ("k", 1)}], ids=str)
def test_overrun_keeps_its_key(key: dict[str, Any]) -> None:
    log = Log(**key)
    log.entry(0, (STARTED, b"a"), (EventKind.TIMED_OUT, b"a"), (STARTED, b"a"))
    log.overruns = [(b"a", 7)]
    log.entry(0, (EventKind.DEAD, b"a"))
    with pytest.raises(InvariantViolation, match="running"):
        log.entry(0, (STARTED, b"b"))


def test_overtaken_task_must_not_start() -> None:
    log = Log(order_key="k")
    log.entry(0, (STARTED, b"a"), (EventKind.DEAD, b"a"), (STARTED, b"b"), (COMPLETED, b"b"), (EventKind.RETRIED, b"a"))
    with pytest.raises(InvariantViolation, match="after a later task"):
        log.entry(0, (STARTED, b"a"))


def test_rate_key() -> None:
    log = Log(rate_key=("k", "10/s burst 2"))
    log.entry(0, (STARTED, b"a"), (STARTED, b"b"))
    log.entry(100, (STARTED, b"c"), (EventKind.RELEASED, b"c"), (STARTED, b"d"))
    with pytest.raises(InvariantViolation, match=r"number 4 .* 'k' in 199 ms.* 10/s burst 2"):
        log.entry(199, (STARTED, b"e"))
