"""Tracks the tasks and promises that a step history refers to, so that they live as long as a replay may read them.

From DURABLE_FORMAT on, each record of a submission or a wait adds a *reference*. A referenced item is retained with the
task that refers to it (``workflows/retention_refs.py``), whether or not that task was ever suspended on it.

A promise is *owned* if its ``kept_for`` option names the task that refers to it. Workers set that option on promises
without a key, which no other task can request. An owned promise that is still open is cancelled when its task
finishes, and is reopened if that task is retried.

| Key in KEYS             | Value                                                               |
|-------------------------|---------------------------------------------------------------------|
| reference(task, item)   | empty; lists the ``dependent`` rows to delete with the task         |
| dependent(item, task)   | KEPT_FOR for the task's own children, and REFERENCED for all others |
| owned_promise(task, id) | empty, or _CLOSED after the end of the task has closed the promise  |

Only KEPT_FOR also blocks a manual purge. A record can name any ID, so it must not block the purge of unrelated tasks.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tq import limits
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.task_spec import parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import DURABLE_FORMAT
from tq.statemachine.durable import record_ids
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

READERS_SCANNED_MAX: Final = 1_000
_ID_TIME_BYTES: Final = 6  # A child's ID starts with the timestamp of its parent's ID.
_ROW_COST_BYTES: Final = limits.KIB  # What one reference costs against an entry's read budget.
_CLOSED: Final = b"\1"


def add(ctx: ApplyContext, task_id: bytes, record: bytes) -> None:
    """Keep the tasks, groups and promises that a new step record names for as long as the recording task exists.

    An item that the task submitted itself is marked KEPT_FOR, which also protects it from a manual purge. It is
    recognized by its ID, which starts with the same timestamp as the task's ID. Any other item is marked REFERENCED,
    which only delays its automatic purge.
    """
    if ctx.state_format < DURABLE_FORMAT:
        return
    txn = ctx.txn
    for id in record_ids.read_ids(record):
        if id == task_id or not _mark_referenced(ctx, task_id, id):
            continue
        ctx.read_bytes += _ROW_COST_BYTES
        txn.put(Table.KEYS, keys.reference(task_id, id), b"")
        row = keys.dependent(id, task_id)
        if not txn.get(Table.KEYS, row):
            is_child = id[:_ID_TIME_BYTES] == task_id[:_ID_TIME_BYTES]
            txn.put(Table.KEYS, row, keys.KEPT_FOR if is_child else keys.REFERENCED)


def _mark_referenced(ctx: ApplyContext, task_id: bytes, id: bytes) -> bool:
    """Flag the item ``id`` as referenced by a step of ``task_id``, so that it is not purged while that task needs it.

    If the item is an unanswered promise that was created for ``task_id`` (its ``kept_for`` option), it is also
    registered for cancellation when that task finishes. Returns whether a task, promise or group with this ID exists.
    """
    raw = ctx.txn.get(Table.TASKS, id)
    if raw is None:
        return group.read(ctx.txn, id) is not None  # Retention always looks for the referrers of a group.
    item = t.unpack(id, raw)
    # Retention looks for tasks that still need an item only if the item has one of these flags.
    if not item.flags & (t.HAS_CHILDREN | t.IN_GROUP):
        item.flags |= t.HAS_CHILDREN
        ctx.txn.put(Table.TASKS, id, item.pack())
    if item.reason == Reason.UNANSWERED:
        ctx.read_bytes += item.spec_bytes
        if parse(ctx.txn.get(Table.SPECS, id) or b"").kept_for == task_id:
            ctx.txn.put(Table.KEYS, keys.owned_promise(task_id, id), b"")
    return True


def close_promises(ctx: ApplyContext, task: Task) -> None:
    """Queue the cancellation of the unanswered promises that a finished task created for itself.

    They are queued in chunks as ABANDON work, which skips a promise that another task waits for. Each promise is
    marked, so that a retry of the task can reopen it.
    """
    if ctx.state_format < DURABLE_FORMAT:
        return
    open_ids = [id for id, _value in _owned_promises(ctx, task) if is_open_promise(ctx.txn, id)]
    ctx.txn.put_many(Table.KEYS, [(keys.owned_promise(task.id, id), _CLOSED) for id in open_ids])
    for start in range(0, len(open_ids), limits.AWAITED_MAX):
        chunk = b"".join(open_ids[start : start + limits.AWAITED_MAX])
        group.queue_work(ctx, [group.ABANDON, chunk, b"", task.created_ms, 0])


def take_closed_promises(ctx: ApplyContext, task: Task) -> list[Task]:
    """Return the promises that were cancelled because this task finished. The caller retries them with the task.

    Their ``_CLOSED`` marks are cleared, because they are about to be open again.
    """
    promises = []
    for id in [id for id, value in _owned_promises(ctx, task) if value == _CLOSED]:
        ctx.txn.put(Table.KEYS, keys.owned_promise(task.id, id), b"")
        raw = ctx.txn.get(Table.TASKS, id)
        if raw is not None and t.state_of(raw) is State.CANCELLED:
            promises.append(t.unpack(id, raw))
    return promises


def delete(ctx: ApplyContext, task: Task) -> None:
    """Stop retaining the items that a task's step records name, because those records are being deleted.

    Each item has up to three rows: the reference from the task, its reverse, and the mark of a promise that the task
    owns. The work counts toward ``read_bytes``, which limits how much one log entry does.
    """
    ids = [key[-limits.ID_BYTES :] for key, _ in scan(ctx.txn, Table.KEYS, keys.reference(task.id))]
    ctx.read_bytes += len(ids) * _ROW_COST_BYTES
    for id in ids:
        for key in (keys.reference(task.id, id), keys.dependent(id, task.id), keys.owned_promise(task.id, id)):
            ctx.txn.delete(Table.KEYS, key)


def is_open_promise(txn: ReadTxn, id: bytes) -> bool:
    raw = txn.get(Table.TASKS, id)
    return raw is not None and t.reason_of(raw) == Reason.UNANSWERED


def was_awaited(txn: ReadTxn, id: bytes, *, was_open: bool) -> bool:
    """Return whether any task may still have been waiting for a promise when it was completed.

    The result is False if the promise did not exist until its outcome arrived, or if every task that refers to it had
    finished earlier. If no task refers to it, or too many to check, the result is True. ``was_open`` means that the
    caller saw the promise before its outcome arrived.
    """
    raw = txn.get(Table.TASKS, id)
    if raw is None:
        return False
    promise, prefix = t.unpack(id, raw), keys.dependent(id)
    if not was_open and promise.created_ms == promise.ended_ms:
        return False  # The outcome created the promise.
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), READERS_SCANNED_MAX)
    headers = txn.get_many(Table.TASKS, [key[len(prefix) :] for key, _ in rows])
    referrers = [t.unpack(referrer_id, header) for referrer_id, header in headers.items()]
    is_unknown = not rows or len(rows) == READERS_SCANNED_MAX
    return is_unknown or any(
        referrer.state not in FINAL_STATES or referrer.ended_ms >= promise.ended_ms for referrer in referrers
    )


def _owned_promises(ctx: ApplyContext, task: Task) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ID of each promise that the task owns, with the value of its row."""
    for key, value in scan(ctx.txn, Table.KEYS, keys.owned_promise(task.id)):
        ctx.read_bytes += _ROW_COST_BYTES
        yield key[-limits.ID_BYTES :], value
