"""Decides whether a task with named limits may be prefetched, and reports when such tasks must be recalled.

A prefetched task is charged when it is granted, but starts later. Each limit still bounds the real starts:

- A concurrency slot is held for the whole lease, which includes the handler's run.
- A rate does not pay off a prefetched charge until that charge ends. The starts in any interval are of tasks that were
  either waiting at its beginning or granted during it. The former are still part of the debt, so they leave that much
  less of the burst to the latter.
- A quota allows no prefetching near the end of a period, so a task starts in the period for which it was charged.

A limit allows prefetching only while most of it stays free (``NamedLimit.allows_prefetch``). If it closes nevertheless,
or its value changes, the leader recalls the tasks that have not started (``leader/lease_holders.py``). Only a session
with ``Feature.RECALL`` therefore gets such tasks.
"""

from __future__ import annotations

from tq.model.enums import Feature
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.limits import charges
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.named_limit import NamedLimit
from tq.statemachine.tasks.task import NamedLimits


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
    ids = ctx.prefetched_limits.setdefault(session.id, set())
    for name, key, _cost in named.charged:
        ids.add(limit_id(name))
        if key is not None:
            ids.add(limit_id(name, key))
    return True


def recall_closed(ctx: ApplyContext) -> None:
    """Report the limits that this entry leaves closed, whether by a pause, a corrected cost or other starts."""
    for limit in ctx.key_limits.values():
        if isinstance(limit, NamedLimit) and not limit.is_open(ctx.time_ms):
            ctx.recalled_limits.append(limit.id)
