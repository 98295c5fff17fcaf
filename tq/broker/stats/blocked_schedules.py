"""Finds the schedules that start no runs because an earlier run is unfinished.

The result is derived from the stored state, so it survives a failover even if the next run is a day away. The scan is
paced, so that its cost does not depend on the number of schedules.

A schedule appears in ``tq_schedule_blocked_seconds`` once a due run could not start. The overview and ``tq doctor``
report it once two could not, or sooner if the blocking run is old or is being retried. That report is a note, so the
exit code stays the same.
"""

from collections.abc import Iterator
from typing import Final
from uuid import UUID

from tq.errors import InvalidRequest
from tq.model import cron
from tq.model.enums import STATE_NAMES
from tq.model.views import BlockedScheduleView
from tq.statemachine.attempts import history
from tq.statemachine.schedules import crons
from tq.statemachine.schedules.crons import Schedule, find_blocking_run
from tq.statemachine.tasks.task import Task
from tq.store.txn import ReadTxn

PAGE_SCHEDULES: Final = 10
PAGE_INTERVAL_MS: Final = 100
PAGES_MAX: Final = 100
REPORTED_PER_QUEUE_MAX: Final = 20


class BlockedSchedules:
    """A continuous scan of all schedules.

    Attributes:
        by_queue: The result of the last complete scan, by queue number.
    """

    def __init__(self) -> None:
        self.by_queue: dict[int, list[BlockedScheduleView]] = {}
        self._found: dict[int, list[BlockedScheduleView]] = {}
        self._last_id = b""
        self._scanned_ms = 0

    def advance(self, txn: ReadTxn, now_ms: int) -> Iterator[None]:
        """Check the pages that are due, but at least one, and yield between them."""
        due_pages, self._scanned_ms = (now_ms - self._scanned_ms) // PAGE_INTERVAL_MS, now_ms
        for _ in range(max(1, min(due_pages, PAGES_MAX))):
            page = crons.list_after(txn, self._last_id, PAGE_SCHEDULES)
            for schedule in page:
                if (run := find_blocking_run(txn, schedule)) and (view := _describe(txn, schedule, run, now_ms)):
                    self._add(run.queue, view)
            if len(page) < PAGE_SCHEDULES:
                self.by_queue, self._found, self._last_id = self._found, {}, b""
                return
            self._last_id = page[-1].id
            yield

    def _add(self, queue: int, view: BlockedScheduleView) -> None:
        views = self._found.setdefault(queue, [])
        views.append(view)
        # Suspended runs fire no alert, so they must not displace those that do.
        views.sort(key=lambda view: (view["state"] == "waiting", -view["age"]))
        del views[REPORTED_PER_QUEUE_MAX:]


def _describe(txn: ReadTxn, schedule: Schedule, run: Task, now_ms: int) -> BlockedScheduleView | None:
    """Describe how an unfinished run blocks its schedule, or return None if no other run has become due since."""
    plan, next_ms = schedule.plan, schedule.timer_ms
    if next_ms is None:
        return None
    try:
        times = cron.get_timetable(plan.expression, plan.zone, plan.start_ms, plan.end_ms)
    except InvalidRequest:  # The cron service logs this.
        return None
    first_ms = times.next_after(run.created_ms)
    if first_ms is None or first_ms >= next_ms:
        return None
    second_ms = times.next_after(first_ms)
    return {
        "name": schedule.name,
        "run": str(UUID(bytes=run.id)),
        "state": STATE_NAMES[run.state],
        "age": max(0, now_ms - run.created_ms) / 1000,
        "is_repeated": second_ms is not None and second_ms < next_ms,
        "is_retrying": run.attempt > 1 or history.is_in_backoff(txn, run),
    }
