"""Finds the schedules whose most recently finished run is dead."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from tq.errors import InvalidRequest
from tq.model import cron
from tq.model.enums import FINAL_STATES
from tq.statemachine.schedules import crons
from tq.statemachine.tasks.task import read_task
from tq.statemachine.views.failures import Failure, FailureGroup
from tq.store.txn import ReadTxn


def count_latest_runs(txn: ReadTxn, groups: Iterable[FailureGroup]) -> Iterator[None]:
    """Set each group's ``latest_runs``, and yield after each schedule."""
    newest: dict[str, tuple[Failure, FailureGroup]] = {}
    for group in groups:
        for failure in group.members:
            if failure.schedule and failure.ended_ms >= newest.get(failure.schedule, (failure,))[0].ended_ms:
                newest[failure.schedule] = failure, group
    for name, (failure, group) in newest.items():
        schedule = crons.find(txn, name)
        if not failure.is_rolled_back:
            group.latest_runs += schedule is not None and schedule.is_active and _is_latest(txn, schedule, failure)
        yield


def _is_latest(txn: ReadTxn, schedule: crons.Schedule, failure: Failure) -> bool:
    runs = [run for id in schedule.last_ids if id != failure.id and (run := read_task(txn, id)) is not None]
    if any(run.state in FINAL_STATES and run.ended_ms >= failure.ended_ms for run in runs):
        return False
    if failure.id in schedule.last_ids:
        return True
    if schedule.last_ms is None or all(run.id != schedule.last_id for run in runs):
        return False  # The latest run has been purged, so it has finished.
    # A schedule forgets a finished run when it starts the next. The timetable shows whether another came in between.
    plan = schedule.plan
    try:
        next_ms = cron.get_timetable(plan.expression, plan.zone, plan.start_ms, plan.end_ms).next_after(
            failure.ended_ms
        )
    except InvalidRequest:  # The cron service logs this.
        return False
    return next_ms is None or next_ms >= schedule.last_ms
