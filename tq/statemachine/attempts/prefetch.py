"""Keeps a task's named limits and time limits exact, although a granted task may not have started.

A prefetched task is charged when it is granted, but starts later. Each limit still bounds the real starts:

- A concurrency slot is held for the whole lease, which includes the handler's run.
- A rate does not pay off a prefetched charge until that charge ends. The starts in any interval are of tasks that were
  either waiting at its beginning or granted during it. The former are still part of the debt, so they leave that much
  less of the burst to the latter.
- A quota allows no prefetching near the end of a period, so a task starts in the period for which it was charged.

A limit allows prefetching only while most of it stays free (``NamedLimit.allows_prefetch``). If it closes nevertheless,
or its value changes, the leader recalls the tasks that have not started (``leader/lease_holders.py``). Only a session
with ``Feature.RECALL`` therefore gets such tasks.

A worker counts a short timeout from the task's real start. The broker's timer allows for the wait.

A grant stops the expiry's timer, but leaves its time in the header until the lease ends. The timer is set again if the
worker returns the task unstarted. A task with an expiry is never prefetched: if its worker were lost, the broker could
not tell whether the task had started and must be finished, or had not and must still expire.
"""

from typing import Final

from tq.model.enums import Feature, State
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.commands import Timer
from tq.statemachine.limits import charges
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.named_limit import NamedLimit
from tq.statemachine.log_formats import TIMED_PREFETCH_FORMAT
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, NamedLimits, Task
from tq.statemachine.tasks.transitions import note_drop, save, to_final
from tq.store import keys
from tq.store.tables import Table

MARGIN_MS: Final = 10_000


def is_supported(ctx: ApplyContext, session: Session) -> bool:
    """Return whether a session may prefetch tasks that have named limits or an order key."""
    if ctx.state_format < replay_only.LIMITED_PREFETCH_FORMAT:
        return False
    if ctx.settings.crashes_max == 1:  # One worker crash would make the tasks dead before they have started.
        return False
    return Feature.RECALL in session.features


def admit(ctx: ApplyContext, session: Session, named: NamedLimits) -> bool:
    """Return whether a task that may start may also be prefetched. If so, the caller must grant it."""
    if named.request:
        return False
    for name, key, cost in named.charged:
        if not charges.load(ctx, name, key).allows_prefetch(ctx.time_ms, cost):
            return False
    named.is_prefetched = True
    ids = ctx.result.prefetched_limits.setdefault(session.id, set())
    for name, key, _cost in named.charged:
        ids.add(limit_id(name))
        if key is not None:
            ids.add(limit_id(name, key))
    return True


def recall_closed(ctx: ApplyContext) -> None:
    """Report the limits that this entry leaves closed, whether by a pause, a corrected cost or other starts."""
    for limit in ctx.key_limits.values():
        if isinstance(limit, NamedLimit) and not limit.is_open(ctx.time_ms):
            ctx.result.recalled_limits.append(limit.id)


# ---- Time limits ----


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
