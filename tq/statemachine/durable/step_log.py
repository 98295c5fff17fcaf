"""REMEMBER: what a function has done stands with its task, so that a later attempt goes on from there.

A task's memory is a row of bytes for each thing that it shall not do again, numbered from 0 over all its attempts. Only
the attempt that runs may write, and only the next row: so what comes late, or twice, changes nothing. The rows are the
worker's (``tq/model/step_record.py``); here nobody looks into them. They stay as long as the task does, whatever
becomes of it.

With a row may come its undo, the spec of a task (``undo.py``).

| key in HISTORY | value                                |
|----------------|--------------------------------------|
| head           | the fields of ``Head``               |
| row            | log time u64, the row                |
| undo           | the spec                             |
| refused undo   | CBOR ``[id, type, why]``, in its place |

The flag HAS_CHECKPOINT says that there may be a head. A task that has one stands in a line of its own
(``statemachine/attempts/feature_queues.py``).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from tq import limits
from tq.errors import TqError
from tq.model import cbor
from tq.model.enums import ReportOutcome, State
from tq.model.task_spec import ON_DONE, encode, parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Remember
from tq.statemachine.table_scan import scan_range
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

Row = list[Any]
"""``[log time, row]``"""


class Header(NamedTuple):
    """``size``: of rows and undos, in bytes. ``undo_ms``: when the undos begin, in log time; 0: that is not known.
    ``left``: those of rows below this number are not submitted yet. ``heir``: nor will they be, since this task ran
    the one again and has taken them over; then ``is_undone``, too."""

    record_count: int = 0
    size_bytes: int = 0
    undo_count: int = 0
    undo_ms: int = 0
    undos_pending_below: int = 0
    is_undone: bool = False
    successor: bytes = bytes(limits.ID_BYTES)

    @property
    def has_successor(self) -> bool:
        return any(self.successor)


_HEADER: Final = struct.Struct(">IQHQI?16s")
_PAGE_ROWS: Final = 4  # each may be large
_RECORD_COST_BYTES: Final = 4 * limits.KIB  # of one that is removed, in bytes that an entry may read
_APPLIED: Final = int(ReportOutcome.APPLIED)
_ALREADY: Final = int(ReportOutcome.ALREADY)
_STALE: Final = int(ReportOutcome.STALE)
_FULL: Final = int(ReportOutcome.FULL)
_EMPTY_HEADER: Final = Header()
_TIME_BYTES: Final = 8  # before each row
_PLACEHOLDER_ID: Final = bytes(limits.ID_BYTES)  # in the place of an undo that is not known yet


def append_steps(entry: ApplyContext, command: Remember) -> list[Any] | TqError:
    items: list[list[Any]] = command.items
    try:
        for item in items:
            if item[4] is not None:
                parse(build_undo(item[4], item[0], _PLACEHOLDER_ID))
    except TqError as error:
        return error
    return [entry.time_ms, [_append_step(entry, *item) for item in items]]


def _append_step(
    entry: ApplyContext, id: bytes, fence: int, number: int, row: bytes, undo: bytes | None, further: bool
) -> Any:
    txn = entry.txn
    raw = txn.get(Table.TASKS, id)
    if raw is None:
        return [_STALE, None]
    task = t.unpack(id, raw)
    if task.state is not State.RUNNING or task.fence != fence:
        return [_STALE, int(task.state)]
    known = read_header(txn, task)
    if number != known.record_count:
        return _ALREADY if number < known.record_count else [_STALE, int(task.state)]
    size = known.size_bytes + len(row) + len(undo or b"")
    undos = known.undo_count + (undo is not None)
    if number == limits.STEP_LOG_ROWS_MAX or size > limits.STEP_LOG_BYTES_MAX or undos > limits.UNDOS_MAX:
        return [_FULL, None]
    txn.put(Table.HISTORY, keys.step_log_row(id, number), keys.pack_u64(entry.time_ms) + row)
    if undo is not None:
        txn.put(Table.HISTORY, keys.undo(id, number), undo)
    write_header(txn, id, Header(number + 1, size, undos))
    if further:
        task.attempt, task.crashes = 1, 0
    if further or not task.flags & t.HAS_CHECKPOINT:
        task.flags |= t.HAS_CHECKPOINT
        txn.put(Table.TASKS, id, task.pack())
    return _APPLIED


def build_undo(
    raw: bytes, id: bytes, before: bytes | None, is_there: Callable[[bytes], bool] = lambda _id: True
) -> bytes:
    """The task as it is submitted: it runs after the one that it undoes, which it takes, after the undo before it, and
    after those that it names itself, as far as they are there: what it undoes may be a task that still runs.
    Raises InvalidRequest: it cannot wait for others, or is no task."""
    spec = parse(raw)
    after = {id, *([] if before is None else [before]), *[other for other, _on in spec.depends_on if is_there(other)]}
    return encode(spec._replace(depends_on=tuple([(one, ON_DONE) for one in sorted(after)]), inputs=((id, ""),)))


def count_records(txn: ReadTxn, task: t.Task) -> int:
    """How many rows a task has."""
    return read_header(txn, task).record_count


def count_undos(txn: ReadTxn, tasks: Iterable[t.Task]) -> int:
    """That would be submitted if these ended now."""
    return sum([read_header(txn, task).undo_count for task in tasks])


def read_header(txn: ReadTxn, task: t.Task) -> Header:
    raw = txn.get(Table.HISTORY, keys.step_log_head(task.id)) if task.flags & t.HAS_CHECKPOINT else None
    return _EMPTY_HEADER if raw is None else Header(*_HEADER.unpack(raw))


def write_header(txn: Txn, id: bytes, head: Header) -> None:
    txn.put(Table.HISTORY, keys.step_log_head(id), _HEADER.pack(*head))


def read(txn: ReadTxn, id: bytes, cursor: bytes) -> tuple[list[Row] | None, bytes | None]:
    """A page for who asks; None: there is no such task."""
    if txn.get(Table.TASKS, id) is None:
        return None, None
    rows, further, _read_bytes = read_page(txn, id, cursor, limits.STEP_LOG_PAGE_BYTES)
    return rows, further


def read_page(
    txn: ReadTxn, id: bytes, cursor: bytes, room: int, rows_min: int = 1
) -> tuple[list[Row], bytes | None, int]:
    """The rows from ``cursor`` on, empty: all, as far as there is room; where to go on; and how many bytes were read,
    with a row for which there was none: each may be large, so a claim of many tasks counts them."""
    rows: list[Row] = []
    number, read_bytes = int.from_bytes(cursor, "big"), 0
    while read_bytes < room or len(rows) < rows_min:
        is_row = number < limits.STEP_LOG_ROWS_MAX  # a cursor may say anything
        value = txn.get(Table.HISTORY, keys.step_log_row(id, number)) if is_row else None
        if value is None:
            return rows, None, read_bytes
        read_bytes += len(value)
        if read_bytes > room and len(rows) >= rows_min:
            break
        rows.append([keys.unpack_u64(value[:_TIME_BYTES]), value[_TIME_BYTES:]])
        number += 1
    return rows, keys.U32.pack(number), read_bytes


def iter_undos_reversed(txn: ReadTxn, id: bytes, below: int) -> Iterator[tuple[int, bytes]]:
    """Number of the row, and the spec; the last one first."""
    for key, spec in scan_range(
        txn, Table.HISTORY, keys.undo(id, 0), keys.undo(id, below), _PAGE_ROWS, is_reversed=True
    ):
        yield keys.unpack_step_number(key), spec


def records_with_undo(txn: ReadTxn, id: bytes) -> set[int]:
    """Numbers of those that have an undo, or had one that was refused."""
    stop = limits.STEP_LOG_ROWS_MAX
    return {
        keys.unpack_step_number(row)
        for key in (keys.undo, keys.rejected_undo)
        for row, _ in scan_range(txn, Table.HISTORY, key(id, 0), key(id, stop), _PAGE_ROWS)
    }


def reject_undo(txn: Txn, id: bytes, number: int, why: Row) -> None:
    """It can never be submitted. why: its id and type, and what people are told."""
    txn.delete(Table.HISTORY, keys.undo(id, number))
    txn.put(Table.HISTORY, keys.rejected_undo(id, number), cbor.dumps(why))


def read_rejected_undos(txn: ReadTxn, id: bytes, most: int) -> list[Row]:
    """The last step's first."""
    start, stop = keys.rejected_undo(id, 0), keys.rejected_undo(id, limits.STEP_LOG_ROWS_MAX)
    return [cbor.loads(why) for _key, why in txn.scan_back(Table.HISTORY, start, stop, most)]


def copy_records(entry: ApplyContext, task: t.Task, heir: t.Task, rows: list[int]) -> None:
    """A new task begins with these rows of an ended one, and with their undos. The caller saves it."""
    txn, known, size, undos = entry.txn, read_header(entry.txn, task), 0, 0
    for number, old in enumerate(rows):
        row = txn.get(Table.HISTORY, keys.step_log_row(task.id, old))
        assert row is not None, f"step record {old} of task {task.id.hex()} is missing"
        txn.put(Table.HISTORY, keys.step_log_row(heir.id, number), row)
        size += len(row) - _TIME_BYTES
        undo = txn.get(Table.HISTORY, keys.undo(task.id, old)) if known.undo_count else None
        if undo is not None:
            txn.put(Table.HISTORY, keys.undo(heir.id, number), undo)
            size += len(undo)
            undos += 1
    heir.flags |= t.HAS_CHECKPOINT
    write_header(txn, heir.id, Header(len(rows), size, undos))
    entry.read_bytes += len(rows) * _RECORD_COST_BYTES + size


def delete(entry: ApplyContext, task: t.Task) -> None:
    """The task leaves."""
    known = read_header(entry.txn, task)
    if not known.record_count:
        return
    entry.read_bytes += known.record_count * _RECORD_COST_BYTES + known.size_bytes
    gone = [keys.step_log_row(task.id, number) for number in range(known.record_count)]
    if known.undo_count:
        gone += [
            key(task.id, number) for key in (keys.undo, keys.rejected_undo) for number in range(known.record_count)
        ]
    entry.txn.delete_many(Table.HISTORY, [*gone, keys.step_log_head(task.id)])
