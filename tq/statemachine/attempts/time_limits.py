"""Keeps a task's expiry and timeout exact although the task may wait at its worker before it starts.

A grant stops the expiry's timer, but leaves its time in the header until the lease ends. The timer is set again if the
worker returns the task unstarted. If a worker is lost, the broker cannot tell which prefetched tasks had started. It
restores their expiry too, unless the lease has lasted so long that the worker must have started the task.

A worker counts a short timeout from the task's real start. The broker's timer allows for the wait.
"""

from __future__ import annotations

from typing import Final

from tq.model.enums import Feature, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.commands import Timer
from tq.statemachine.log_formats import TIMED_PREFETCH_FORMAT
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, PrefetchMargins, Task
from tq.statemachine.tasks.transitions import note_drop, save, to_final
from tq.store import keys
from tq.store.tables import Table

MARGIN_MS: Final = 10_000


def find_margins(ctx: ApplyContext, session: Session) -> PrefetchMargins | None:
    """Return the earliest deadline and expiry with which a task may be prefetched, or None if neither is allowed."""
    if ctx.state_format < TIMED_PREFETCH_FORMAT or Feature.TIMED_START not in session.features:
        return None
    if ctx.settings.crashes_max == 1:  # One worker crash would make the tasks dead before they have started.
        return None
    # A task that is lost with its worker then gets its expiry back in time to start again.
    return PrefetchMargins(ctx.time_ms + MARGIN_MS, ctx.time_ms + _uncertain_ms(ctx))


def mark_prefetched(task: Task) -> None:
    """Note that a task which is about to be granted exceeds its worker's free slots, if that affects its timers."""
    if task.expires_ms or task.has_short_timeout:
        task.flags |= t.IS_PREFETCHED


def find_lost_expiry(ctx: ApplyContext, task: Task) -> int:
    """Return the expiry that still applies if a running task's worker does not report on it, or 0."""
    may_be_unstarted = task.flags & t.IS_PREFETCHED and ctx.time_ms - task.started_ms < _uncertain_ms(ctx)
    return task.expires_ms if may_be_unstarted else 0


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


def _uncertain_ms(ctx: ApplyContext) -> int:
    return ctx.settings.lease_ms + MARGIN_MS
