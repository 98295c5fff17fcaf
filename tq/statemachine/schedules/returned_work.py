"""Ends the default retries in a workflow that a scheduled run has returned, before they make the schedule skip runs."""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.model.enums import CRON_HEADER
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.default_policy import has_default_policy
from tq.statemachine.durable import step_log
from tq.statemachine.log_formats import DEFAULT_POLICY_FORMAT
from tq.statemachine.schedules import crons
from tq.statemachine.tasks.task import Task, read_task
from tq.statemachine.tasks.transitions import read_spec
from tq.statemachine.workflows import records

NESTING_MAX: Final = 8


def would_block_schedule(ctx: ApplyContext, task: Task, retry_ms: int) -> bool:
    """Return whether a failed task's retry at this time would keep such a run unfinished when the next one is due."""
    if ctx.state_format < DEFAULT_POLICY_FORMAT or task.attempt < limits.ATTEMPTS_SHORT:
        return False
    if not has_default_policy(task) or not crons.has_any(ctx.txn) or (run := _find_returner(ctx, task)) is None:
        return False
    name = dict(read_spec(ctx, run.id).headers).get(CRON_HEADER)
    schedule = None if name is None else crons.find(ctx.txn, name)
    if schedule is None or run.id not in schedule.last_ids or (next_ms := schedule.timer_ms) is None:
        return False
    is_queue_taken = schedule.plan.overlap == "queue" and run.id != schedule.last_id
    return retry_ms >= next_ms and (schedule.plan.overlap == "skip" or is_queue_taken)


def _find_returner(ctx: ApplyContext, task: Task) -> Task | None:
    """Return the outermost task that has returned this one, unless any of them has steps to finish or undo."""
    returner: Task | None = None
    for _ in range(NESTING_MAX):
        if step_log.count_records(ctx.txn, task):
            return None
        workflow = records.find_creator(ctx.txn, task)
        if workflow is None or not workflow.owner or (owner := read_task(ctx.txn, workflow.owner)) is None:
            return returner
        task = returner = owner
    return None
