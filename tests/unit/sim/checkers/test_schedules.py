"""The schedule checker reports runs that are duplicated, missed or early."""

import pytest

from tq.model.enums import CRON_HEADER, CRON_TIME_HEADER, EventKind
from tq.model.task_spec import Spec, encode
from tq.sim.checkers.schedules import ScheduleChecker
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.event_batch import EventBatch
from tq.statemachine.results import ApplyResult


class Log:
    def __init__(self) -> None:
        self.ran: list[bytes] = []
        self.promises = ScheduleChecker("beat", 1_000, self.ran.append)

    def run(self, index: int, time_ms: int, *, late_ms: int = 0) -> None:
        """Apply the entry that creates the task for the scheduled time ``time_ms``."""
        headers = ((CRON_HEADER, "beat"), (CRON_TIME_HEADER, str(time_ms)))
        id = index.to_bytes(16, "big")
        events = EventBatch()
        events.add(int(EventKind.CREATED), id, 0, 0, 0)
        applied = ApplyResult(index, time_ms + late_ms, events)
        self.promises.check_entry(applied, lambda id: encode(Spec(id, "work", b"", headers=headers)))


def test_one_run_per_time_is_accepted() -> None:
    log = Log()
    for index in (1, 2, 2, 1, 3):  # Several nodes apply each entry, and one restarts.
        log.run(index, 1_000 * index, late_ms=700)
    assert (log.promises.runs, len(log.ran)) == (3, 3)


@pytest.mark.parametrize("time_ms", [1_000, 2_000, 4_000])
def test_duplicate_or_missed_run_is_reported(time_ms: int) -> None:
    log = Log()
    log.run(1, 1_000)
    log.run(2, 2_000)
    with pytest.raises(InvariantViolation, match=f"time {time_ms}, but its previous run was for 2000"):
        log.run(3, time_ms)


def test_only_runs_beyond_the_grace_period_may_be_skipped() -> None:
    log = Log()
    log.run(1, 1_000)
    log.run(2, 3_600_000, late_ms=59_001)
    with pytest.raises(InvariantViolation, match="its previous run was for 3600000"):
        log.run(3, 7_200_000, late_ms=59_000)


def test_early_run_is_reported() -> None:
    with pytest.raises(InvariantViolation, match="time 1000, but the log time is only 999"):
        Log().run(1, 1_000, late_ms=-1)
