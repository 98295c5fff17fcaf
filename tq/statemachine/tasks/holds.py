"""Tells a hold from a delay.

Most scheduled tasks only wait for a time: a requested delay, a backoff or a snooze. The broker also uses that state to
*hold* a task for a reason of its own, and moving such a task's due time would break a guarantee.
"""

from __future__ import annotations

import enum

from tq.model.enums import STEP_HEADER, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import suspects
from tq.statemachine.durable import cancelled_children
from tq.statemachine.tasks.task import HAS_PARENTS, Task
from tq.statemachine.tasks.transitions import read_spec


class Hold(enum.Enum):
    """A reason to hold a task. The value completes an error message."""

    CRASH = "its last run crashed, so the broker decides when it runs again"
    LIMIT = "it is keeping its place in the queue while it waits for a named limit or a snoozed batch"
    CHILDREN = "its cancelled children must be restarted first"
    COMPENSATION = "it is a compensation, which may have to wait until its step has stopped"


def find_hold(ctx: ApplyContext, task: Task) -> Hold | None:
    """Return why a scheduled task is held, or why a pending task would count as held if it were scheduled."""
    if suspects.is_waiting(ctx.txn, task):
        return Hold.CRASH
    if task.named is not None and (task.named.request or task.named.snooze_ms is not None):
        return Hold.LIMIT
    if task.state is State.SCHEDULED and cancelled_children.has_any(ctx.txn, task.id):
        return Hold.CHILDREN
    if task.flags & HAS_PARENTS and STEP_HEADER in dict(read_spec(ctx, task.id).headers):
        return Hold.COMPENSATION
    return None
