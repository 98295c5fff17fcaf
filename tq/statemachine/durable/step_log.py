"""The step log, which stores a durable task's steps so that a later attempt can replay them.

The log is a sequence of records, numbered from 0 across all attempts. The STEPS_APPEND command appends to it. Only the
running attempt may write, and only the next record, so late or repeated writes change nothing. The records stay until
the task is purged, whatever its final state.

``tq/model/step_record.py`` defines their encoding. In the state machine, only views call its ``decode``, which gains
fields over time. Applying the log reads just these parts, each with its own parser:

- The kind, to decide which workers can replay the record (``tq/model/divergence.py``).
- Whether it is a start record, which does not count toward the limits (``step_record.is_start_record``).
- The receipt of a signal (``tq/model/signal_record.py``).
- The write of a stored value (``tq/model/value_record.py``).
- The items that a run passes to the next run (``tq/model/handover_record.py``).
- The records of a task that has ``wait_for_cleanup`` (``tq/model/cleanup_rows.py``).
- The constant rows that decide whether a task unwinds (``unwinding.py``).
- The IDs of the tasks, groups and promises that a record refers to (``record_ids.py``).
- The errors that later attempts have repeated, which are shortened (``retried_errors.py``).

A record can carry an *undo*, which is the spec of the task that compensates the step (``undo.py``).

| Key in HISTORY | Value                                               |
|----------------|-----------------------------------------------------|
| header         | the fields of ``Header``                            |
| record         | log time (u64), then the record                     |
| undo           | the compensation's spec                             |
| rejected undo  | CBOR ``[id, type, message]``, replacing the undo    |

Only tasks with the HAS_CHECKPOINT_OR_STEPS flag can have a header. A task with records is queued in a separate lane,
because only workers that support steps can run it (``attempts/feature_queues.py``). An unfinished task that was handed
over (``handover.py``) has a header even if it has no records.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

from tq import limits
from tq.errors import TqError
from tq.model import cbor, cleanup_rows, signal_record, step_record, value_record
from tq.model.divergence import is_durable_row
from tq.model.enums import ReportOutcome, State
from tq.model.positions import ITEM_ID, STEP_ITEM_UNDO
from tq.model.reports import Rejection, ReportStatus, stale_status
from tq.model.task_spec import ON_DONE, Spec, parse
from tq.statemachine import format_version, replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history, values
from tq.statemachine.attempts.default_policy import encode_in_format
from tq.statemachine.attempts.feature_queues import handover_bits
from tq.statemachine.commands import StepsAppend
from tq.statemachine.durable import (
    awaited_children,
    expectation_record,
    mailbox,
    pause_record,
    references,
    retried_errors,
)
from tq.statemachine.durable.pending_copy import PendingCopy, read_pending_copy
from tq.statemachine.log_formats import SHORT_ERRORS_FORMAT, START_RECORDS_FORMAT, UNWINDING_FORMAT
from tq.statemachine.table_scan import scan_range
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

Row = list[Any]
"""A step record as ``[log time, record bytes]``."""


class StartRecords(NamedTuple):
    """The number and the total size of the start records that are exempt from a step log's limits."""

    record_count: int = 0
    size_bytes: int = 0

    def add(self, record: bytes) -> StartRecords:
        """Return the totals after one more record of any kind."""
        if self.record_count == limits.START_RECORDS_MAX or not step_record.is_start_record(record):
            return self
        return StartRecords(self.record_count + 1, self.size_bytes + len(record))


class Header(NamedTuple):
    """The summary of one task's step log.

    Attributes:
        size_bytes: The total size of the records and undos.
        undo_ms: The log time at which to start or continue submitting the undos, or 0 if no timer is set.
        undos_pending_below: Once compensation has started, the undos of records below this number are not submitted
            yet.
        is_undone: Whether compensation has started, or a successor has taken over the undos.
        successor: The ID of the task that took over the undos (``run_again.py``), or zeros.
        is_durable: Whether only workers with ``Feature.DURABLE`` can run the task.
        held_until_ms: The log time before which compensation must not start, because a step may still be running.
        starts: The start records. They are counted only once the step log would otherwise be full.
        handovers: How often the task has been handed over since its last record (``handover.py``), or 0 if it belongs
            to the regular workers.
        route: The fallback workers for which a handed-over task is meant, or 0 for all.
        may_return: Whether the current code has yet to try this history, although the task is handed over.
        is_settled: Whether a replay of these records leaves no block open (``unwinding.py``).
    """

    record_count: int = 0
    size_bytes: int = 0
    undo_count: int = 0
    undo_ms: int = 0
    undos_pending_below: int = 0
    is_undone: bool = False
    successor: bytes = bytes(limits.ID_BYTES)
    is_durable: bool = False
    held_until_ms: int = 0
    starts: StartRecords | None = None
    handovers: int = 0
    route: int = 0
    may_return: bool = False
    is_settled: bool = False

    @property
    def lane_bits(self) -> int:
        """The bits that select the workers of a handed-over task, or 0."""
        return handover_bits(self.route) if self.handovers else 0

    @property
    def has_successor(self) -> bool:
        """Whether a rerun of the task has taken over its compensations. If not, ``successor`` is all zeros."""
        return any(self.successor)

    @property
    def counted_size(self) -> tuple[int, int]:
        """The number of records and the bytes that count toward the limits."""
        if self.starts is None:
            return self.record_count, self.size_bytes
        return self.record_count - self.starts.record_count, self.size_bytes - self.starts.size_bytes

    @property
    def deletion_cost_bytes(self) -> int:
        """What deleting the step log costs against an entry's read budget."""
        return self.record_count * RECORD_COST_BYTES + self.size_bytes


_HEADER: Final = struct.Struct(">IQHQI?16s")
# A byte of marks follows, unless it is 0. From its lowest bit, it has ``is_durable``, ``route`` (two bits),
# ``may_return`` and ``handovers``.
_HELD: Final = struct.Struct(">BQ")  # Replaces that byte if compensation has been held.
_STARTS: Final = struct.Struct(">II")  # Follows ``_HELD``.
_SETTLED: Final = b"\1"  # Comes last, after the byte of marks at least.
_SETTLED_LENGTHS: Final = (2, _HELD.size + 1, _HELD.size + _STARTS.size + 1)
_PAGE_ROWS: Final = 4  # Small, because each row can be large.
# What copying or deleting one record costs against an entry's read budget.
RECORD_COST_BYTES: Final = 4 * limits.KIB
_APPLIED: Final = int(ReportOutcome.APPLIED)
_ALREADY: Final = int(ReportOutcome.ALREADY)
_NOTE: Final = bytes([step_record.Kind.PASSED])
_TASKS: Final = bytes([step_record.Kind.TASKS])
_RETRY: Final = bytes([step_record.Kind.RETRY])
_SIGNAL: Final = bytes([signal_record.SIGNAL_KIND])
_EMPTY_HEADER: Final = Header()
_NOT_UNDONE: Final = _EMPTY_HEADER[3:7]  # From ``undo_ms`` to ``successor``.
_NOT_HANDED_OVER: Final = _EMPTY_HEADER[10:]
TIME_BYTES: Final = 8  # The log time that precedes each record.
_LEADING_ROWS: Final = 3
_FIRST_ROWS: Final = (cleanup_rows.START_ROW, step_record.STRICT_ROW)  # These precede a durable task's first record.
_PLACEHOLDER_ID: Final = bytes(limits.ID_BYTES)  # Stands in for the previous undo during validation.


def append_steps(ctx: ApplyContext, command: StepsAppend) -> list[Any] | TqError:
    """Append the step records that running tasks sent. Return ``[log time, one response item per record]``.

    If the spec of any undo is invalid, nothing is stored and the error is returned.
    """
    items: list[list[Any]] = command.items
    try:
        for item in items:
            if item[STEP_ITEM_UNDO] is not None:
                parse(item[STEP_ITEM_UNDO], ctx.spec_format)
                # Build the spec as it would be submitted. A placeholder stands for the ID of the previous compensation.
                parse(
                    encode_in_format(build_undo(item[STEP_ITEM_UNDO], item[ITEM_ID], _PLACEHOLDER_ID), ctx.state_format)
                )
    except TqError as error:
        return error
    statuses: list[ReportStatus] = []
    for (id, fence), group in groupby(items, itemgetter(0, 1)):
        statuses += _append_for_attempt(ctx, id, fence, group)
    return [ctx.time_ms, statuses]


def _append_for_attempt(ctx: ApplyContext, id: bytes, fence: int, rows: Iterable[list[Any]]) -> list[ReportStatus]:
    """Append records to the step log of task ``id``. All are STALE unless ``fence`` belongs to its running attempt."""
    task = t.read_task(ctx.txn, id)
    if task is None or task.state is not State.RUNNING or task.fence != fence:
        return [stale_status(None if task is None else task.state) for _row in rows]
    header = stored_header = read_header(ctx.txn, task)
    statuses, may_be_paused, kinds = [], False, set()
    for _id, _fence, number, record, undo, has_progressed in rows:
        was_durable = header.is_durable
        status, header = _append_step(ctx, task, header, number, record, undo, has_progressed)
        statuses.append(status)
        if status == _APPLIED:
            may_be_paused |= was_durable
            kinds.add(record[1:2])
    if task.flags & t.HAS_CHILDREN:  # Submitting a child sets this flag.
        expectation_record.on_records(ctx, task, kinds)
    if may_be_paused:  # A new record shows that the task has got past any divergence that had paused it.
        pause_record.clear(ctx, task)
    if header is not stored_header:
        write_header(ctx.txn, id, header)
    return statuses


def _append_step(
    ctx: ApplyContext,
    task: t.Task,
    header: Header,
    number: int,
    record: bytes,
    undo: bytes | None,
    has_progressed: bool,
) -> tuple[ReportStatus, Header]:
    """Append record ``number`` to the step log of a running task, with an optional compensation (``undo``).

    ``has_progressed`` means that this run got further than all earlier ones, which resets the task's attempt count.

    Returns a status, and the header that the caller must store. The status is APPLIED on success, ALREADY for a
    repeated record, FULL at a size limit, or STALE if ``number`` would leave a gap. A record that sets a stored value
    is stored together with the value, or not at all.
    """
    txn, id = ctx.txn, task.id
    if number != header.record_count:
        return _ALREADY if number < header.record_count else stale_status(task.state), header
    grown = _add_record(ctx, id, header, record, undo)
    if not has_room(ctx, task, *grown.counted_size, grown.undo_count):
        return Rejection(ReportOutcome.FULL).encode(), header
    kind = record[1:2]  # The parsers check the kind too, but most records need none of them.
    value = None if kind != _NOTE or ctx.format < replay_only.VALUES_FORMAT else value_record.find_write(record)
    if value is not None and (status := values.write(ctx, task, value)).__class__ is list:
        return status, header
    txn.put(Table.HISTORY, keys.step_log_row(id, number), keys.pack_u64(ctx.time_ms) + record)
    if undo is not None:
        txn.put(Table.HISTORY, keys.undo(id, number), undo)
        ctx.undo_cache.pop(id, None)
    # Older workers cannot replay some kinds of records (`is_durable_row`). After the first such record, `is_durable`
    # restricts the task to newer workers.
    is_durable = header.is_durable or (False if ctx.format < replay_only.DURABLE_FORMAT else is_durable_row(record))
    if header.handovers and task.session in ctx.fallbacks.workers:
        grown = grown._replace(handovers=1, route=header.route, may_return=True)
    # If the record says that the task received a signal, remove that signal from the task's unread ones (its mailbox).
    received_signal = signal_record.find_receipt(record) if kind == _SIGNAL and is_durable else None
    if received_signal is not None:
        mailbox.remove(txn, id, *received_signal)
    if has_progressed:
        task.attempt, task.crashes = 1, 0
    # Save the task only if it has changed: its counts were reset, or this is its first record.
    if has_progressed or not task.flags & t.HAS_CHECKPOINT_OR_STEPS:
        task.flags |= t.HAS_CHECKPOINT_OR_STEPS
        txn.put(Table.TASKS, id, task.pack())
    is_old_format = ctx.state_format < replay_only.CLEANUP_FORMAT
    if kind == _TASKS:  # Retain the tasks that the record names, because a replay may read them.
        references.add(ctx, id, record)
    elif kind == _NOTE and is_durable and not is_old_format:
        awaited_children.add(txn, id, number, record)
    elif kind == _RETRY and ctx.state_format >= SHORT_ERRORS_FORMAT:
        grown = grown._replace(size_bytes=grown.size_bytes - retried_errors.shorten(ctx, id, number))
    return _APPLIED, grown if is_durable == grown.is_durable else grown._replace(is_durable=is_durable)


def _add_record(ctx: ApplyContext, id: bytes, header: Header, record: bytes, undo: bytes | None) -> Header:
    """Return the summary of an unfinished task's step log after one more record."""
    record_count, size_bytes = header.record_count + 1, header.size_bytes + len(record) + len(undo or b"")
    starts = header.starts
    is_full = record_count > limits.STEP_LOG_ROWS_MAX or size_bytes > limits.STEP_LOG_BYTES_MAX
    if starts is None and is_full and ctx.state_format >= START_RECORDS_FORMAT:
        ctx.read_bytes += header.size_bytes
        starts = count_start_records(ctx.txn, id)
    counts = record_count, size_bytes, header.undo_count + (undo is not None)
    later = header.is_durable, header.held_until_ms, None if starts is None else starts.add(record)
    # Every record takes this path, and calling the class with keywords is several times slower.
    return tuple.__new__(Header, counts + _NOT_UNDONE + later + _NOT_HANDED_OVER)


def count_start_records(txn: ReadTxn, id: bytes) -> StartRecords:
    """Read the whole step log of task ``id``, and return the totals of its start records."""
    starts = StartRecords()
    cursor: bytes | None = b""
    while cursor is not None:
        page, cursor, _read_bytes = read_page(txn, id, cursor, limits.STEP_LOG_PAGE_BYTES)
        for _time_ms, record in page:
            starts = starts.add(record)
    return starts


def append_resolution(ctx: ApplyContext, task: t.Task, record: bytes) -> bool:
    """Append a record of an operator's decision (``tq resolve``) about how a paused task should continue.

    The task must not be running. Return False if the step log is full.
    """
    return _append_own(ctx, task, record, reserves=0)


def begin_if_durable(ctx: ApplyContext, task: t.Task) -> None:
    """Give a durable task a step log, if it has none and the broker is ending its attempt. The caller saves the task.

    Its first step may have begun inside a ``try`` block, and only a task with a step log unwinds. The worker cannot
    write one any more, and writing one in advance would cost every durable task a log entry.
    """
    session = ctx.sessions.get(task.session) if task.state is State.RUNNING else None
    if session is not None and ctx.types.names[task.type] in session.durable_types and not count_records(ctx.txn, task):
        task.flags |= t.HAS_CHECKPOINT_OR_STEPS
        write_header(ctx.txn, task.id, read_header(ctx.txn, task)._replace(is_durable=True))
        for row in _FIRST_ROWS:
            _append_own(ctx, task, row, 0)


def append_ending(ctx: ApplyContext, task: t.Task) -> bool:
    """Append the row that makes a task unwind. Return False if not even the reserves have room for it."""
    return _append_own(ctx, task, step_record.ENDING_ROW, limits.RESERVES_MAX)


def _append_own(ctx: ApplyContext, task: t.Task, record: bytes, reserves: int) -> bool:
    header = read_header(ctx.txn, task)
    grown = _add_record(ctx, task.id, header, record, None)
    if not fits(reserves, *grown.counted_size):
        return False
    ctx.txn.put(Table.HISTORY, keys.step_log_row(task.id, header.record_count), keys.pack_u64(ctx.time_ms) + record)
    header = header._replace(record_count=grown.record_count, size_bytes=grown.size_bytes, starts=grown.starts)
    write_header(ctx.txn, task.id, header._replace(is_settled=False))
    return True


def delete_ending(txn: Txn, task: t.Task) -> None:
    """Take back ``append_ending``. No record may follow its row."""
    header = read_header(txn, task)
    record_count, size_bytes = header.record_count - 1, header.size_bytes - len(step_record.ENDING_ROW)
    txn.delete(Table.HISTORY, keys.step_log_row(task.id, record_count))
    write_header(txn, task.id, header._replace(record_count=record_count, size_bytes=size_bytes))


def set_settled(txn: Txn, task: t.Task, *, is_settled: bool) -> None:
    """Store whether a suspension has left no block open. The next record resets this."""
    header = read_header(txn, task)
    if header.is_durable and header.is_settled != is_settled:
        write_header(txn, task.id, header._replace(is_settled=is_settled))


def has_prelude(txn: ReadTxn, id: bytes) -> bool:
    """Return whether a task that is not durable has begun the step log. Histories of 0.14.0 have that row earlier."""
    rows, _cursor, _size = read_page(txn, id, b"", 0, rows_min=_LEADING_ROWS)
    return any(row == step_record.PRELUDE_ROW for _time_ms, row in rows)


def build_undo(
    raw: bytes, id: bytes, previous_undo: bytes | None, exists: Callable[[bytes], bool] = lambda _id: True
) -> Spec:
    """Turn the compensation that task ``id`` recorded for a step (the encoded spec ``raw``) into the spec to submit.

    The compensation receives the outcome of task ``id`` as its input. It starts only after all of these have finished:

    - Task ``id`` itself.
    - ``previous_undo``, the compensation before it, so that compensations run one at a time.
    - The tasks that ``raw`` lists as dependencies. A compensation that undoes a submitted task depends on that task,
      which may still be running. A dependency is dropped unless it ``exists``, because the compensation is recorded
      before that task is submitted.

    Raises:
        InvalidRequest: ``raw`` is not a valid spec.
    """
    spec = parse(raw)
    parents = {
        id,
        *([] if previous_undo is None else [previous_undo]),
        *[dependency for dependency, _condition in spec.depends_on if exists(dependency)],
    }
    # The empty parameter name makes the outcome of task `id` available without passing it as an argument.
    return spec._replace(depends_on=tuple([(parent, ON_DONE) for parent in sorted(parents)]), inputs=((id, ""),))


def count_records(txn: ReadTxn, task: t.Task) -> int:
    return read_header(txn, task).record_count


def count_limited_records(txn: ReadTxn, task: t.Task) -> int:
    """Return how many records count toward the limit. This can read the whole step log."""
    header = read_header(txn, task)
    return header.record_count - (header.starts or count_start_records(txn, task.id)).record_count


def row_bound(txn: ReadTxn, task: t.Task) -> int:
    """Return a number above those of all records. Cleanups store it, so it is constant unless a reserve is in use."""
    return max(limits.STEP_LOG_ROWS_MAX, count_records(txn, task))


def count_undos(txn: ReadTxn, tasks: Iterable[t.Task]) -> int:
    """Return how many compensations these tasks have registered."""
    return sum([read_header(txn, task).undo_count for task in tasks])


def read_header(txn: ReadTxn, task: t.Task) -> Header:
    """Return the summary of a task's step log, which is empty if the task has no records."""
    return read_header_of(txn, task.id) if task.flags & t.HAS_CHECKPOINT_OR_STEPS else _EMPTY_HEADER


def read_header_of(txn: ReadTxn, id: bytes) -> Header:
    """Return the summary of the step log of task ``id``, which is empty if the task has no records."""
    raw = txn.get(Table.HISTORY, keys.step_log_head(id))
    if raw is None:
        return _EMPTY_HEADER
    later = raw[_HEADER.size :]
    if is_settled := len(later) in _SETTLED_LENGTHS:
        later = later[:-1]
    held_until_ms = int.from_bytes(later[1 : _HELD.size], "big")
    starts = StartRecords(*_STARTS.unpack_from(later, _HELD.size)) if len(later) > _HELD.size else None
    marks = later[0] if later else 0
    handover = marks >> 4, marks >> 1 & 3, marks & 8 == 8
    return Header._make((*_HEADER.unpack_from(raw), marks & 1 == 1, held_until_ms, starts, *handover, is_settled))


def write_header(txn: Txn, id: bytes, header: Header) -> None:
    """Store the summary of the step log of task ``id``.

    The last seven fields were added later. They are stored only if they are set, so that all other summaries keep the
    bytes that older versions wrote.
    """
    *fields, _is_durable, held_until_ms, _starts, _handovers, _route, _may_return, is_settled = header
    marks = header.handovers << 4 | header.may_return << 3 | header.route << 1 | header.is_durable
    later = _HELD.pack(marks, held_until_ms) if held_until_ms else marks.to_bytes() if marks else b""
    if header.starts is not None:
        later = _HELD.pack(marks, held_until_ms) + _STARTS.pack(*header.starts)
    txn.put(Table.HISTORY, keys.step_log_head(id), _HEADER.pack(*fields) + later + _SETTLED * is_settled)


def set_handovers(txn: Txn, task: t.Task, handovers: int, route: int = 0, *, may_return: bool = False) -> None:
    """Choose the workers of a task that its code does not fit. The caller saves the task.

    A task with records is also restricted to workers with ``Feature.DURABLE``. Both determine the task's lane, so the
    task must not be pending.
    """
    header = read_header(txn, task)._replace(handovers=handovers, route=route, may_return=may_return)
    if header.record_count or handovers:
        task.flags |= t.HAS_CHECKPOINT_OR_STEPS
        write_header(txn, task.id, header._replace(is_durable=header.record_count > 0))
    else:
        txn.delete(Table.HISTORY, keys.step_log_head(task.id))
        if txn.get(Table.HISTORY, keys.checkpoint(task.id)) is None:
            task.flags &= ~t.HAS_CHECKPOINT_OR_STEPS


def read(txn: ReadTxn, id: bytes, cursor: bytes) -> tuple[list[Row] | None, bytes | None]:
    """Return a page of step records for a client, and the next cursor. The page is None if the task does not exist."""
    if txn.get(Table.TASKS, id) is None:
        return None, None
    records, next_cursor, _read_bytes = read_page(txn, id, cursor, limits.STEP_LOG_PAGE_BYTES)
    return records, next_cursor


def read_page(
    txn: ReadTxn, id: bytes, cursor: bytes, budget_bytes: int, rows_min: int = 1
) -> tuple[list[Row], bytes | None, int]:
    """Read step records from ``cursor`` (empty for the start) until the byte budget is used up.

    Returns:
        At least ``rows_min`` records if that many exist, the next cursor (None at the end), and the number of bytes
            read. That number includes a record that did not fit, because records can be large and a claim of many tasks
            must limit its total reading.
    """
    records: list[Row] = []
    number, read_bytes = int.from_bytes(cursor, "big"), 0
    copy: PendingCopy | None = None
    while read_bytes < budget_bytes or len(records) < rows_min:
        is_in_range = number < limits.STEP_LOG_ROWS_END  # The cursor comes from a client and can be any number.
        value = txn.get(Table.HISTORY, keys.step_log_row(id, number)) if is_in_range else None
        # A rerun task inherits records from the original task. Read those that are not copied yet from the original.
        if value is None and (copy := copy or read_pending_copy(txn, id)) is not None and number < len(copy.numbers):
            value = copy.read_source_row(txn, number)
        if value is None:
            return records, None, read_bytes
        read_bytes += len(value)
        if (read_bytes > budget_bytes and len(records) >= rows_min) or len(records) == limits.STEP_LOG_ROWS_MAX:
            break
        # A stored value is the log time at which the record was appended, followed by the record.
        records.append([keys.unpack_u64(value[:TIME_BYTES]), value[TIME_BYTES:]])
        number += 1
    return records, keys.U32.pack(number), read_bytes


def iter_undos_reversed(txn: ReadTxn, id: bytes, below: int) -> Iterator[tuple[int, bytes]]:
    """Yield ``(record number, encoded spec)`` for the undos of the records below ``below``, newest first."""
    for key, spec in scan_range(
        txn, Table.HISTORY, keys.undo(id, 0), keys.undo(id, below), _PAGE_ROWS, is_reversed=True
    ):
        yield keys.unpack_step_number(key), spec


def records_with_undo(txn: ReadTxn, id: bytes) -> set[int]:
    """Return the numbers of the records that have an undo, even one that was rejected."""
    stop = limits.STEP_LOG_ROWS_END
    return {
        keys.unpack_step_number(key)
        for make_key in (keys.undo, keys.rejected_undo)
        for key, _ in scan_range(txn, Table.HISTORY, make_key(id, 0), make_key(id, stop), _PAGE_ROWS)
    }


def reject_undo(txn: Txn, id: bytes, number: int, rejection: Row) -> None:
    """Replace an undo that can never be submitted with ``[its ID, its task type, the error message]``."""
    txn.delete(Table.HISTORY, keys.undo(id, number))
    txn.put(Table.HISTORY, keys.rejected_undo(id, number), cbor.dumps(rejection))


def read_rejected_undos(txn: ReadTxn, id: bytes, max_count: int) -> list[Row]:
    """Return the rows that ``reject_undo`` has stored for task ``id``, newest step first."""
    start, stop = keys.rejected_undo(id, 0), keys.rejected_undo(id, limits.STEP_LOG_ROWS_END)
    return [cbor.loads(raw) for _key, raw in txn.scan_back(Table.HISTORY, start, stop, max_count)]


def read_last_record(txn: ReadTxn, task: t.Task) -> bytes:
    """Return the newest record of a task's step log, or nothing if there is none."""
    count = count_records(txn, task)
    row = txn.get(Table.HISTORY, keys.step_log_row(task.id, count - 1)) if count else None
    return b"" if row is None else row[TIME_BYTES:]


def has_steps(txn: ReadTxn, task: t.Task) -> bool:
    """Return whether the task's step log has more than the rows of ``begin_if_durable`` and ``append_ending``."""
    count = count_records(txn, task) - task.is_unwinding
    if count != len(_FIRST_ROWS):
        return count > 0
    rows, _cursor, _size = read_page(txn, task.id, b"", 0, rows_min=count)
    # Before that format, only a worker writes these rows, and they count like any others.
    return tuple([row for _time_ms, row in rows[:count]]) != _FIRST_ROWS or format_version.load(txn) < UNWINDING_FORMAT


def has_work(txn: ReadTxn, task: t.Task) -> bool:
    """Return whether a task has steps, a checkpoint or a handover, or is unwinding."""
    if not task.flags & t.HAS_CHECKPOINT_OR_STEPS:
        return False
    has_checkpoint = txn.get(Table.HISTORY, keys.checkpoint(task.id)) is not None
    return has_checkpoint or task.is_unwinding or not count_records(txn, task) or has_steps(txn, task)


def delete(ctx: ApplyContext, task: t.Task) -> None:
    """Delete the step log of a task that is being purged or continues as new."""
    header = read_header(ctx.txn, task)
    if not header.record_count:
        return
    ctx.read_bytes += header.deletion_cost_bytes
    if header.is_durable:
        is_old_format = ctx.state_format < replay_only.HANDLED_CHILDREN_FORMAT
        # A running task's history is deleted only when it continues as new.
        if task.state in (State.RUNNING, State.COMPLETED) and not is_old_format:
            awaited_children.mark_handled(ctx.txn, task.id)
        awaited_children.delete(ctx.txn, task.id)
    row_keys = [keys.step_log_row(task.id, number) for number in range(header.record_count)]
    if header.undo_count:
        row_keys += [
            make_key(task.id, number)
            for make_key in (keys.undo, keys.rejected_undo)
            for number in range(header.record_count)
        ]
    ctx.txn.delete_many(Table.HISTORY, [*row_keys, keys.step_log_head(task.id)])


# ---- History reserve ----
# Gives a full step log more room after a manual retry, and for an unwinding.
#
# The fix for a full history is code that continues as new. The interrupted iteration must finish before it reaches that
# call, and needs more records to do so. Each retry adds a reserve, so that one retry without the fix does no harm.

UNSTORED_HISTORY_ERROR: Final = "tq.worker.steps.writing.MemoryLost"
"""The type of the error with which a worker fails a task whose history is full. It is never retried automatically."""


def has_room(ctx: ApplyContext, task: Task, record_count: int, size_bytes: int, undo_count: int) -> bool:
    """Return whether the task's step log may grow to this size."""
    if fits(0, record_count, size_bytes, undo_count):
        return True
    if ctx.state_format < replay_only.HISTORY_RESERVE_FORMAT:
        return False
    reserves = limits.RESERVES_MAX if task.is_unwinding else _count_reserves(ctx, task)
    return fits(reserves, record_count, size_bytes, undo_count)


def fits(reserves: int, record_count: int, size_bytes: int, undo_count: int = 0) -> bool:
    return (
        record_count <= limits.STEP_LOG_ROWS_MAX + reserves * limits.RESERVE_ROWS
        and size_bytes <= limits.STEP_LOG_BYTES_MAX + reserves * limits.RESERVE_BYTES
        and undo_count <= limits.UNDOS_MAX + reserves * limits.RESERVE_UNDOS
    )


def _count_reserves(ctx: ApplyContext, task: Task) -> int:
    """Count the attempts of the current run that have failed because their history could not be stored."""
    count = 0
    for row, _size in history.read_rows_lazily(ctx.txn, task, is_reversed=True):
        if row[history.ROW_KIND] == history.CONTINUED or count == limits.RESERVES_MAX:
            break
        if row[history.ROW_KIND] == history.FAILED:
            error_type, _message, _traceback = row[history.ROW_ERROR]
            count += error_type == UNSTORED_HISTORY_ERROR
    return count
