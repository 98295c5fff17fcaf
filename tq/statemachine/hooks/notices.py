"""Decides which finished tasks get a notice (``tq/model/notices.py``)."""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.model.notices import NOTICE_HEADER, build_template
from tq.model.task_spec import parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.hooks import trigger
from tq.statemachine.log_formats import NOTICES_FORMAT
from tq.statemachine.tasks.task import Task
from tq.store.tables import Table

UNDECIDED: Final = b""
"""The template of a task whose spec was too costly to read when it finished. The hook's timer reads it instead."""
_FREE_SPEC_BYTES_MAX: Final = 16 * limits.KIB
_ENCODED_HEADER: Final = NOTICE_HEADER.encode()


def find_or_defer(ctx: ApplyContext, task: Task) -> bytes | None:
    """Return the encoded notice for a task that ended without a worker's verdict, or None.

    If this log entry cannot afford to read the spec, a timer decides later. The task is not retained meanwhile, because
    most tasks ask for no notice, and may be purged immediately.
    """
    if ctx.state_format < NOTICES_FORMAT:
        return None
    if task.spec_bytes > _FREE_SPEC_BYTES_MAX and ctx.is_read_budget_spent:  # One command can cancel 1,000 tasks.
        trigger.set_timer(ctx, task.id, UNDECIDED, 0)
        return None
    return read_template(ctx, task.id)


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
