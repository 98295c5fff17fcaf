"""A task's stored values, which its running attempt writes and any client can read until the task is purged.

A write arrives in a VALUES_SET command or in a step record (``tq/model/value_record.py``). Both carry the attempt's
fencing token and a sequence number, so a delayed write cannot replace a newer one, whichever way each was sent.

The *directory* row lists the task's values in the order of their first writes. Each value's data has its own row, so
that a write does not copy the other values. A task with values has the flag HAS_EXTENDED_OPTIONS, which keeps it out of
the bulk paths of completion and purge.
"""

from typing import Any, Final, NamedTuple

from tq import limits
from tq.model import cbor
from tq.model.enums import ReportOutcome, State
from tq.model.reports import Rejection, ReportStatus, stale_status
from tq.model.value_record import ValueWrite
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import ValuesSet
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_APPLIED: Final = int(ReportOutcome.APPLIED)
_ALREADY: Final = int(ReportOutcome.ALREADY)


class DirectoryEntry(NamedTuple):
    """The latest write of one value, without its data. ``version`` is the index of the log entry that stored it."""

    name: str
    content_type: str
    size_bytes: int
    version: int
    fence: int
    number: int


def set_values(ctx: ApplyContext, command: ValuesSet) -> list[ReportStatus]:
    """Apply each ``[task ID, fencing token, *write]`` item, and return one response item for each."""
    items: list[list[Any]] = command.items
    return [_set_value(ctx, id, fence, ValueWrite._make(fields)) for id, fence, *fields in items]


def _set_value(ctx: ApplyContext, id: bytes, fence: int, value: ValueWrite) -> ReportStatus:
    task = t.read_task(ctx.txn, id)
    if task is None:
        return stale_status(None)
    if task.state is not State.RUNNING or task.fence != fence:
        return stale_status(task.state)
    return write(ctx, task, value)


def write(ctx: ApplyContext, task: t.Task, value: ValueWrite) -> ReportStatus:
    """Store a value for the task's running attempt, and return the response item.

    The item is ALREADY if the stored value is at least as new, and a list if the task has no room for another name.
    """
    directory = read_directory(ctx.txn, task)
    slot = next((slot for slot, entry in enumerate(directory) if entry.name == value.name), len(directory))
    if slot == limits.TASK_VALUES_MAX:
        return Rejection(ReportOutcome.TOO_MANY_VALUES).encode()
    if slot < len(directory) and (directory[slot].fence, directory[slot].number) >= (task.fence, value.number):
        return _ALREADY
    directory[slot : slot + 1] = [
        DirectoryEntry(value.name, value.content_type, len(value.data), ctx.index, task.fence, value.number)
    ]
    ctx.txn.put(Table.KEYS, keys.value_directory(task.id), cbor.dumps([list(entry) for entry in directory]))
    ctx.txn.put(Table.KEYS, keys.value_data(task.id, slot), value.data)
    if not task.flags & t.HAS_EXTENDED_OPTIONS:
        task.flags |= t.HAS_EXTENDED_OPTIONS
        ctx.txn.put(Table.TASKS, task.id, task.pack())
    ctx.result.tasks_with_new_values.append(task.id)
    return _APPLIED


def read_directory(txn: ReadTxn, task: t.Task) -> list[DirectoryEntry]:
    """Return the entries of a task's values, in the order of their first writes."""
    raw = txn.get(Table.KEYS, keys.value_directory(task.id)) if task.flags & t.HAS_EXTENDED_OPTIONS else None
    return [] if raw is None else [DirectoryEntry._make(fields) for fields in cbor.loads(raw)]


def select_tasks_with_values(txn: ReadTxn, ids: list[bytes]) -> list[bytes]:
    """Return those of the tasks that have stored values."""
    by_key = {keys.value_directory(id): id for id in ids}
    return [by_key[key] for key in txn.get_many(Table.KEYS, list(by_key))]


def read(txn: ReadTxn, task: t.Task, name: str | None = None) -> list[list[Any]]:
    """Return ``[name, version, content type, data]`` for each of a task's values, or only for the one with ``name``."""
    return [
        [entry.name, entry.version, entry.content_type, txn.get(Table.KEYS, keys.value_data(task.id, slot))]
        for slot, entry in enumerate(read_directory(txn, task))
        if name in (None, entry.name)
    ]


def size_bytes(txn: ReadTxn, task: t.Task) -> int:
    """Return the total size of a task's values and their names."""
    return sum([len(entry.name) + entry.size_bytes for entry in read_directory(txn, task)])


def delete(ctx: ApplyContext, task: t.Task) -> None:
    """Delete the values of a task that is being purged."""
    directory = read_directory(ctx.txn, task)
    if directory:
        ctx.read_bytes += sum([entry.size_bytes for entry in directory])
        data_keys = [keys.value_data(task.id, slot) for slot in range(len(directory))]
        ctx.txn.delete_many(Table.KEYS, [keys.value_directory(task.id), *data_keys])
