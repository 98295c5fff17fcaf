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
from itertools import islice
from typing import Final

from tq import limits
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.task_spec import parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import DURABLE_FORMAT, RETENTION_FORMAT, Timer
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
_DELETED_MAX: Final = 2_000  # The references of one purged task that are deleted per entry.
_CLOSED: Final = b"\1"


def add(ctx: ApplyContext, task_id: bytes, record: bytes) -> None:
    """Protect each task, group or promise in a new step record from being purged, because a replay may read it.

    Two rows are stored for each such item. The ``reference`` row lists the item under the task, for later cleanup. The
    ``dependent`` row lists the task under the item, and its value sets the level of protection:

    - KEPT_FOR blocks both automatic and manual purges. It is for an item that the task submitted itself, whose ID
      starts with the same timestamp as the task's ID.
    - REFERENCED is for any other item, and only delays its automatic purge.
    """
    # Older log formats store no such rows, and their entries must still produce the same state.
    if ctx.state_format < DURABLE_FORMAT:
        return
    txn = ctx.txn
    for id in record_ids.read_ids(record):
        # Skip the task itself, and items that do not exist.
        if id == task_id or not _mark_referenced(ctx, task_id, id):
            continue
        # This counts toward the limit on how much work one log entry does.
        ctx.read_bytes += _ROW_COST_BYTES
        txn.put(Table.KEYS, keys.reference(task_id, id), b"")
        row = keys.dependent(id, task_id)
        if not txn.get(Table.KEYS, row):
            is_child = id[:_ID_TIME_BYTES] == task_id[:_ID_TIME_BYTES]
            txn.put(Table.KEYS, row, keys.KEPT_FOR if is_child else keys.REFERENCED)


def _mark_referenced(ctx: ApplyContext, task_id: bytes, id: bytes) -> bool:
    """Flag the item ``id``, which a step of ``task_id`` refers to, so that it is not purged while that task needs it.

    Returns whether a task, promise or group with this ID exists. If the item is an open promise that was created only
    for ``task_id`` (its ``kept_for`` option), it is also registered for cancellation when that task finishes.
    """
    raw = ctx.txn.get(Table.TASKS, id)
    if raw is None:
        # A group needs no flag, because the automatic purge always checks whether a task still needs the group.
        return group.read(ctx.txn, id) is not None
    item = t.unpack(id, raw)
    # For a task or promise, the automatic purge makes that check only if one of these flags is set.
    if not item.flags & (t.HAS_CHILDREN | t.IN_GROUP):
        item.flags |= t.HAS_CHILDREN
        ctx.txn.put(Table.TASKS, id, item.pack())
    # The item is a promise that has no value yet.
    if item.reason == Reason.UNANSWERED:
        # Reading its options counts toward the limit on how many bytes one log entry may read.
        ctx.read_bytes += item.spec_bytes
        if parse(ctx.txn.get(Table.SPECS, id) or b"").kept_for == task_id:
            ctx.txn.put(Table.KEYS, keys.owned_promise(task_id, id), b"")
    return True


def close_promises(ctx: ApplyContext, task: Task) -> None:
    """Queue the cancellation of the open promises that a task created only for itself, because the task has finished.

    The cancellation runs later as background work (``ABANDON``), which leaves a promise open if another task waits for
    it. Each promise is marked ``_CLOSED``, so that a retry of the task can find and reopen it.
    """
    # Older log formats do not track which promises a task owns.
    if ctx.state_format < DURABLE_FORMAT:
        return
    open_ids = [id for id, _value in _owned_promises(ctx, task) if is_open_promise(ctx.txn, id)]
    ctx.txn.put_many(Table.KEYS, [(keys.owned_promise(task.id, id), _CLOSED) for id in open_ids])
    for start in range(0, len(open_ids), limits.AWAITED_MAX):
        chunk = b"".join(open_ids[start : start + limits.AWAITED_MAX])
        # The work item is `[action, concatenated IDs, unused, the task's creation time, grace period]`.
        group.queue_work(ctx, [group.ABANDON, chunk, b"", task.created_ms, 0])


def take_closed_promises(ctx: ApplyContext, task: Task) -> list[Task]:
    """Return the promises that were cancelled when this task finished, so that the caller can retry them with the task.

    When a task finishes, the open promises that it created only for itself are marked ``_CLOSED`` and cancelled. This
    clears those marks. A marked promise is not returned if it was purged or did not end up cancelled.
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
    owns. A purged task's rows retain nothing, so a timer can delete most of them later. A task that continues as new
    still exists, and its rows are deleted immediately.
    """
    is_sliced = ctx.state_format >= RETENTION_FORMAT and task.state in FINAL_STATES
    _delete_rows(ctx, task.id, _DELETED_MAX if is_sliced else None)


def on_timer(ctx: ApplyContext, task_id: bytes) -> None:
    """Delete the next slice of a purged task's rows. If a new task has its ID, they are deleted with that task."""
    if ctx.txn.get(Table.TASKS, task_id) is None:
        _delete_rows(ctx, task_id, _DELETED_MAX)


def _delete_rows(ctx: ApplyContext, task_id: bytes, limit: int | None) -> None:
    rows = islice(scan(ctx.txn, Table.KEYS, keys.reference(task_id)), limit)
    ids = [key[-limits.ID_BYTES :] for key, _ in rows]
    ctx.read_bytes += len(ids) * _ROW_COST_BYTES
    for id in ids:
        for key in (keys.reference(task_id, id), keys.dependent(id, task_id), keys.owned_promise(task_id, id)):
            ctx.txn.delete(Table.KEYS, key)
    if len(ids) == limit:  # A later time keeps the next slice out of this entry.
        ctx.txn.put(Table.TIMERS, keys.timer(Timer.REFERENCES, ctx.time_ms + 1, task_id), b"")


def is_open_promise(txn: ReadTxn, id: bytes) -> bool:
    """Return whether ``id`` is a promise that has no outcome yet. Only such a task has the reason ``UNANSWERED``."""
    raw = txn.get(Table.TASKS, id)
    return raw is not None and t.reason_of(raw) == Reason.UNANSWERED


def was_awaited(txn: ReadTxn, id: bytes, *, was_open: bool) -> bool:
    """Return whether any task may still have been waiting for the promise ``id`` when it was completed.

    A promise can be completed before any task has requested it, in which case the completion creates it and the result
    is False. Such a promise is recognized by its equal creation and end times. An ordinary promise can also be created
    and completed within one millisecond, so a caller that saw the promise while it was open passes ``was_open`` to skip
    that test.

    The result is also False if every task that refers to the promise had finished earlier. If no task refers to it, or
    too many to check, the answer is unknown and the result is True.
    """
    raw = txn.get(Table.TASKS, id)
    if raw is None:
        return False
    promise, prefix = t.unpack(id, raw), keys.dependent(id)
    if not was_open and promise.created_ms == promise.ended_ms:
        return False  # The outcome created the promise.
    # Each task that refers to the promise has a row whose key is the prefix followed by the task's ID.
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), READERS_SCANNED_MAX)
    headers = txn.get_many(Table.TASKS, [key[len(prefix) :] for key, _ in rows])
    referring_tasks = [t.unpack(task_id, header) for task_id, header in headers.items()]
    is_unknown = not rows or len(rows) == READERS_SCANNED_MAX
    return is_unknown or any(
        task.state not in FINAL_STATES or task.ended_ms >= promise.ended_ms for task in referring_tasks
    )


def _owned_promises(ctx: ApplyContext, task: Task) -> Iterator[tuple[bytes, bytes]]:
    """Yield ``(promise ID, mark)`` for each promise that the task created only for itself.

    The mark is ``_CLOSED`` if the promise was cancelled because the task finished, and empty otherwise.
    """
    # Each row counts toward ``read_bytes``, which limits how much work one log entry does.
    for key, value in scan(ctx.txn, Table.KEYS, keys.owned_promise(task.id)):
        ctx.read_bytes += _ROW_COST_BYTES
        yield key[-limits.ID_BYTES :], value
