"""Keeps a task's time limits exact although a granted task may not have started.

A worker counts a short timeout from the task's real start. The broker's timer allows for the wait.

A grant stops the expiry's timer, but leaves its time in the header until the lease ends. The timer is set again if the
worker returns the task unstarted. A task with an expiry is never prefetched: if its worker were lost, the broker could
not tell whether the task had started and must be finished, or had not and must still expire.
"""

from __future__ import annotations

from typing import Final

from tq.model.enums import Feature, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.commands import Timer
from tq.statemachine.log_formats import TIMED_PREFETCH_FORMAT
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import note_drop, save, to_final
from tq.store import keys
from tq.store.tables import Table

MARGIN_MS: Final = 10_000


def find_earliest_deadline(ctx: ApplyContext, session: Session) -> int | None:
    """Return the earliest deadline with which a task may be prefetched, or None if it must have none."""
    if ctx.state_format < TIMED_PREFETCH_FORMAT or Feature.TIMED_START not in session.features:
        return None
    if ctx.settings.crashes_max == 1:  # One worker crash would make the tasks dead before they have started.
        return None
    return ctx.time_ms + MARGIN_MS


def mark_prefetched(task: Task) -> None:
    """Note that a task which is about to be granted exceeds its worker's free slots, if that affects its timers."""
    if task.has_short_timeout:
        task.flags |= t.IS_PREFETCHED


def restore_expiry(ctx: ApplyContext, task: Task, expires_ms: int) -> None:
    """Give a task the expiry that it had before its lease, if it is queued again. 0 means none."""
    if not expires_ms or task.state not in (State.PENDING, State.SCHEDULED):
        return
    if expires_ms <= ctx.time_ms:  # A waiting claim would take the task before the timer fires.
        note_drop(ctx, task, "expired")
        to_final(ctx, task, Event.EXPIRE, State.EXPIRED)
    else:
        task.expires_ms = expires_ms
        ctx.txn.put(Table.TIMERS, keys.timer(Timer.EXPIRES, expires_ms, task.id), b"")
        save(ctx, task)
