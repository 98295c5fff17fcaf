"""Submits a completion hook when its HOOK timer fires (see ``trigger.py``)."""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.model.enums import FINAL_STATES
from tq.model.hooks import build_hook
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.hooks import notices, trigger
from tq.statemachine.tasks.submit import submit_hook
from tq.statemachine.tasks.transitions import load, release_input, trigger_hook
from tq.statemachine.workflows.dependencies import NO_TIMES
from tq.store import keys
from tq.store.tables import Table

BACKOFF_MS: Final = 10 * limits.SECOND_MS


def on_timer(ctx: ApplyContext, id: bytes) -> None:
    """Submit the hook ``id``. If that is impossible now, schedule it again under a new ID."""
    row = ctx.txn.get(Table.KEYS, keys.pending_hook(id))
    if row is None:
        raise AssertionError(f"hook {id.hex()} has a timer but is missing from the store")
    ctx.txn.delete(Table.KEYS, keys.pending_hook(id))
    watched_id, template = row[: limits.ID_BYTES], row[limits.ID_BYTES :]
    if template == notices.UNDECIDED:
        task = load(ctx, watched_id)
        if task is not None and task.state in FINAL_STATES and (notice := notices.read_template(ctx, watched_id)):
            trigger_hook(ctx, task, notice, may_be_running=False)
    elif submit_hook(ctx, build_hook(template, id, watched_id)):
        ctx.txn.put(Table.KEYS, keys.watched_by(id), watched_id)
        # The hook has the flag HAS_PARENTS, so retries and waits expect the rows of a task whose dependencies are met.
        ctx.txn.put(Table.KEYS, keys.parents(id), NO_TIMES)
        ctx.txn.put(Table.KEYS, keys.skip_cause(id), b"")
    else:
        trigger.schedule(ctx, watched_id, template, BACKOFF_MS)
        release_input(ctx, watched_id, id)
