"""Tracks the tasks and promises that a step history refers to, so that they live as long as a replay may read them.

Each record of a submission or a wait adds a *reference*. A referenced item is retained with the task that refers to it
(``workflows/retention_refs.py``), whether or not that task was ever suspended on it.

A promise is *owned* if its ``kept_for`` option names the task that refers to it. Workers set that option on promises
without a key, which no other task can request. An owned promise that is still open is cancelled when its task
finishes, and is reopened if that task is retried.

| Key in KEYS             | Value                                                                |
|-------------------------|----------------------------------------------------------------------|
| reference(task, item)   | a ``Stamp``, or empty in the first run; lists the ``dependent`` rows |
| dependent(item, task)   | KEPT_FOR for the task's own children, REFERENCED, or EARLIER_RUN     |
| owned_promise(task, id) | empty, or _CLOSED after the end of the task has closed the promise   |
| current_run(task)       | a ``Stamp``, once the task has continued as new                      |

Only KEPT_FOR also blocks a manual purge. A record can name any ID, so it must not block the purge of unrelated tasks.
``earlier_runs.py`` decides which references outlast continue-as-new.
"""

import struct
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from tq import limits
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.owners import is_cleanup
from tq.model.task_spec import PROMISE_ID_PREFIX, Spec, parse
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Timer
from tq.statemachine.durable import cancelled_children, record_ids
from tq.statemachine.log_formats import OWNERS_FORMAT
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import group
from tq.statemachine.workflows.edge_rows import read_edges
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

READERS_SCANNED_MAX: Final = 1_000
OWNER_FLAGS: Final = t.HAS_CHECKPOINT_OR_STEPS | t.HAS_EXTENDED_OPTIONS
"""A task can own promises only if it has one of these flags. Continue-as-new replaces the first with the second."""
_ID_TIME_BYTES: Final = 6  # A child's ID starts with the timestamp of its parent's ID.
_ROW_COST_BYTES: Final = limits.KIB  # What one reference costs against an entry's read budget.
_DELETED_MAX: Final = 2_000  # The references of one purged task that are deleted per entry.
_SEARCHED_MAX: Final = 20  # One entry can search from a thousand items.
_CLOSED: Final = b"\1"
_STAMP: Final = struct.Struct(">QQQ")


class Stamp(NamedTuple):
    """A point in the life of a task that continues as new.

    Attributes:
        run: How often the task has continued. Runs before log format 6 are not counted.
        keyed_count: How many items with a keyed promise the task has referred to since it first continued.
    """

    run: int
    keyed_count: int
    time_ms: int

    def pack(self) -> bytes:
        return _STAMP.pack(*self)

    @classmethod
    def unpack(cls, raw: bytes) -> Stamp:
        return cls(*_STAMP.unpack(raw))


def read_current_stamp(ctx: ApplyContext, task_id: bytes) -> Stamp | None:
    """Return the stamp for a reference that the task adds now, or None if it has not continued as new."""
    raw = ctx.txn.get(Table.KEYS, keys.current_run(task_id))
    return None if raw is None else Stamp.unpack(raw)._replace(time_ms=ctx.time_ms)


def add(ctx: ApplyContext, task_id: bytes, record: bytes) -> None:
    """Protect each task, group or promise in a new step record from being purged, because a replay may read it."""
    if ctx.state_format < replay_only.REFERENCES_FORMAT:
        return
    _add_all(ctx, task_id, record_ids.read_ids(record, ctx.state_format))


def add_submitted(ctx: ApplyContext, task_id: bytes, ids: list[bytes]) -> None:
    """Add references to the items that a task has just submitted, and will record next."""
    if ids and ctx.txn.get(Table.TASKS, task_id) is not None:
        # The flag excludes the task from bulk purges, which would leave the references behind.
        _mark_referenced(ctx, task_id, task_id)
        _add_all(ctx, task_id, ids)


def _add_all(ctx: ApplyContext, task_id: bytes, ids: list[bytes]) -> None:
    for id in ids:
        if id == task_id or not _mark_referenced(ctx, task_id, id):
            continue
        # This counts toward the limit on how much work one log entry does.
        ctx.read_bytes += _ROW_COST_BYTES
        _put_reference(ctx, task_id, id)
        retain(ctx.txn, task_id, id)


def add_kept_for(ctx: ApplyContext, spec: Spec) -> None:
    """Add a reference to a new child or promise whose ``kept_for`` option names the running task that submits it.

    A record references only part of a large batch. The rest would be kept however often that task continues as new.
    """
    if spec.kept_for is None or ctx.state_format < replay_only.RUN_REFERENCES_FORMAT:
        return
    raw = ctx.txn.get(Table.TASKS, spec.kept_for) if spec.promise or is_child(spec.kept_for, spec.id) else None
    if raw is not None and t.state_of(raw) is State.RUNNING:
        # The flag excludes the owner from bulk purges, which would leave the reference behind.
        _mark_referenced(ctx, spec.kept_for, spec.kept_for)
        _put_reference(ctx, spec.kept_for, spec.id)


def _put_reference(ctx: ApplyContext, task_id: bytes, id: bytes) -> None:
    txn, key, stamp = ctx.txn, keys.reference(task_id, id), read_current_stamp(ctx, task_id)
    if stamp is not None and txn.get(Table.KEYS, key) is None and holds_keyed_promise(ctx, id):
        stamp = stamp._replace(keyed_count=stamp.keyed_count + 1)
        txn.put(Table.KEYS, keys.current_run(task_id), stamp.pack())
    txn.put(Table.KEYS, key, b"" if stamp is None else stamp.pack())


def holds_keyed_promise(ctx: ApplyContext, id: bytes) -> bool:
    """Return whether the item is a promise with a key, or a group or chain that is retained together with one.

    A group or chain that has failed does not count, so that a later run can use its keys again. The search follows
    members and dependencies, and gives up after _SEARCHED_MAX items.
    """
    found, txn = [id], ctx.txn
    for item_id in found:  # The list grows while it is traversed.
        if item_id.startswith(PROMISE_ID_PREFIX):
            return True
        item = t.read_task(txn, item_id) or group.read(txn, item_id)
        if item is None or (item_id == id and item.state in FINAL_STATES and item.state is not State.COMPLETED):
            continue
        if isinstance(item, Task):
            parts = [parent for parent, _ in read_edges(txn, item_id)] if item.flags & t.HAS_PARENTS else []
        else:
            parts = [member.id for member in group.read_members(txn, item_id, b"", _SEARCHED_MAX)]
        ctx.read_bytes += len(parts) * _ROW_COST_BYTES
        found += [part for part in dict.fromkeys(parts[:_SEARCHED_MAX]) if part not in found][
            : _SEARCHED_MAX - len(found)
        ]
    return False


def retain(txn: Txn, task_id: bytes, id: bytes) -> None:
    """Write the ``dependent`` row of an item that the task's current run refers to."""
    row = keys.dependent(id, task_id)
    if txn.get(Table.KEYS, row) in (None, b"", keys.EARLIER_RUN):
        txn.put(Table.KEYS, row, keys.KEPT_FOR if is_child(task_id, id) else keys.REFERENCED)


def is_child(task_id: bytes, id: bytes) -> bool:
    """Return whether the item's ID has the form that the task gives to the items that it submits."""
    return id[:_ID_TIME_BYTES] == task_id[:_ID_TIME_BYTES]


def _mark_referenced(ctx: ApplyContext, task_id: bytes, id: bytes) -> bool:
    """Flag the item ``id``, which a step of ``task_id`` refers to, so that it is not purged while that task needs it.

    Return whether the item exists. If it is an open promise that the task owns, also record that ownership.
    """
    item = t.read_task(ctx.txn, id)
    if item is None:
        # A group needs no flag, because the automatic purge always checks whether a task still needs the group.
        return group.read(ctx.txn, id) is not None
    # For a task or promise, the automatic purge makes that check only if one of these flags is set.
    if not item.flags & (t.HAS_CHILDREN | t.IN_GROUP):
        item.flags |= t.HAS_CHILDREN
        ctx.txn.put(Table.TASKS, id, item.pack())
    # The item is a promise that has no value yet.
    if item.reason == Reason.UNANSWERED:
        ctx.read_bytes += item.spec_bytes
        if parse(ctx.txn.get(Table.SPECS, id) or b"").kept_for == task_id:
            ctx.txn.put(Table.KEYS, keys.owned_promise(task_id, id), b"")
    return True


def close_promises(ctx: ApplyContext, task: Task) -> None:
    """Queue the cancellation of the open promises that a finished task owns.

    The cancellation runs later as background work (``ABANDON``), which leaves a promise open if another task waits for
    it. Each promise is marked ``_CLOSED``, so that a retry of the task can find and reopen it.

    A promise that a ``finally`` block has requested stays open during the task's cleanup, which may still wait for it.
    """
    open_ids = [id for id, _value in _owned_promises(ctx, task) if is_open_promise(ctx.txn, id)]
    if open_ids and task.is_cleaning_up and ctx.state_format >= OWNERS_FORMAT and not _is_cleanup(ctx, task.id):
        open_ids = [id for id in open_ids if not _is_cleanup(ctx, id)]
    ctx.txn.put_many(Table.KEYS, [(keys.owned_promise(task.id, id), _CLOSED) for id in open_ids])
    queue_cancellations(ctx, task, open_ids)


def _is_cleanup(ctx: ApplyContext, id: bytes) -> bool:
    raw = ctx.txn.get(Table.SPECS, id) or b""
    ctx.read_bytes += len(raw)
    spec = parse(raw)
    return is_cleanup(spec.tags, dict(spec.headers))


def queue_cancellations(ctx: ApplyContext, task: Task, open_ids: list[bytes]) -> None:
    """Queue the cancellation of open promises that the task owns."""
    for start in range(0, len(open_ids), limits.AWAITED_MAX):
        chunk = b"".join(open_ids[start : start + limits.AWAITED_MAX])
        # The work item is `[action, concatenated IDs, unused, the task's creation time, grace period]`.
        group.queue_work(ctx, [group.ABANDON, chunk, b"", task.created_ms, 0])


def take_closed_promises(ctx: ApplyContext, task: Task) -> list[Task]:
    """Clear the task's ``_CLOSED`` marks, and return those promises that are cancelled, to be retried with it."""
    promises = []
    for id in [id for id, value in _owned_promises(ctx, task) if value == _CLOSED]:
        ctx.txn.put(Table.KEYS, keys.owned_promise(task.id, id), b"")
        raw = ctx.txn.get(Table.TASKS, id)
        if raw is not None and t.state_of(raw) is State.CANCELLED:
            promises.append(t.unpack(id, raw))
    return promises


def delete(ctx: ApplyContext, task: Task) -> None:
    """Stop retaining the items that a task refers to, because it is being purged.

    A purged task's rows retain nothing, so a timer can delete most of them later.
    """
    if ctx.state_format < replay_only.RUN_REFERENCES_FORMAT:
        _delete_rows(ctx, task.id, None)
        return
    ctx.txn.delete_many(Table.KEYS, [keys.current_run(task.id), keys.sweep(task.id)])
    cancelled_children.delete(ctx, task)
    delete_slice(ctx, task.id)


def delete_slice(ctx: ApplyContext, task_id: bytes) -> None:
    """Delete some of a purged task's references, and set a timer for the rest."""
    _delete_rows(ctx, task_id, _DELETED_MAX)


def _delete_rows(ctx: ApplyContext, task_id: bytes, limit: int | None) -> None:
    rows = islice(scan(ctx.txn, Table.KEYS, keys.reference(task_id)), limit)
    ids = [key[keys.REFERENCE_ITEM] for key, _ in rows]
    ctx.read_bytes += len(ids) * _ROW_COST_BYTES
    for id in ids:
        remove(ctx.txn, task_id, id)
    if len(ids) == limit:
        set_timer(ctx, task_id)


def remove(txn: Txn, task_id: bytes, id: bytes) -> None:
    """Delete the rows of one reference."""
    for key in (keys.reference(task_id, id), keys.dependent(id, task_id), keys.owned_promise(task_id, id)):
        txn.delete(Table.KEYS, key)


def set_timer(ctx: ApplyContext, task_id: bytes) -> None:
    """Continue the work on a task's references in a later entry."""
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
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), READERS_SCANNED_MAX)
    headers = txn.get_many(Table.TASKS, [key[keys.DEPENDENT_ID] for key, _ in rows])
    referring_tasks = [t.unpack(task_id, header) for task_id, header in headers.items()]
    is_unknown = not rows or len(rows) == READERS_SCANNED_MAX
    return is_unknown or any(
        task.state not in FINAL_STATES or task.ended_ms >= promise.ended_ms for task in referring_tasks
    )


def _owned_promises(ctx: ApplyContext, task: Task) -> Iterator[tuple[bytes, bytes]]:
    """Yield ``(promise ID, row value)`` for each promise that the task owns."""
    for key, value in scan(ctx.txn, Table.KEYS, keys.owned_promise(task.id)):
        ctx.read_bytes += _ROW_COST_BYTES
        yield key[keys.OWNED_PROMISE_ID], value
