"""Decides which finished tasks get a notice (``tq/model/notices.py``)."""

from __future__ import annotations

from typing import Final
from uuid import UUID

from tq import limits
from tq.model.notices import NOTICE_HEADER, PURGE_MARK_PREFIX, build_template, mark_key
from tq.model.task_spec import parse
from tq.statemachine import key_values, replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.hooks import trigger
from tq.statemachine.tasks.task import Task
from tq.store.tables import Table

DEFERRED: Final = b""
"""Stands for a notice's template until its timer fires."""
_FREE_SPEC_BYTES_MAX: Final = 16 * limits.KIB
_ENCODED_HEADER: Final = NOTICE_HEADER.encode()


def schedule(ctx: ApplyContext, task: Task) -> None:
    """Set the timer for a task that ended without a worker's verdict, unless it is known to ask for no notice.

    Unlike a hook, a notice does not retain its task. The user did not ask for it, and its queue may have no worker.
    """
    if ctx.state_format < replay_only.NOTICES_FORMAT:
        return
    is_too_costly = task.spec_bytes > _FREE_SPEC_BYTES_MAX and ctx.is_read_budget_spent  # A command can cancel 1,000.
    if (is_too_costly or read_template(ctx, task.id)) and not _consume_purge_mark(ctx, task.id):
        trigger.set_timer(ctx, task.id, DEFERRED, 0)


def read_template(ctx: ApplyContext, id: bytes) -> bytes | None:
    """Return the encoded notice that a task's spec asks for, or None."""
    raw = ctx.txn.get(Table.SPECS, id)
    if raw is None:
        raise AssertionError(f"task {id.hex()} has no spec")
    if len(raw) > _FREE_SPEC_BYTES_MAX:
        ctx.read_bytes += len(raw)
    elif _ENCODED_HEADER not in raw:  # This is much faster than parsing.
        return None
    spec = parse(raw)
    return build_template(spec.queue) if NOTICE_HEADER in dict(spec.headers) else None


def _consume_purge_mark(ctx: ApplyContext, id: bytes) -> bool:
    if ctx.state_format < replay_only.PURGE_MARKS_FORMAT:
        return False
    return key_values.remove(ctx, mark_key(PURGE_MARK_PREFIX, str(UUID(bytes=id))))
