"""Copies step records from a finished task to the successor that reruns it (``run_again.py``).

A step log can have 64 MiB, which is too much for one log entry. The records are therefore copied in slices, and a timer
starts each slice after the first.

Invariants:

- The successor's header counts all inherited records from the start, and its undos are copied immediately. Readers get
  a record that is not copied yet from the source (``step_log.read_page``), so the successor can start at any time.
- The source's records do not change during the copy. Before they are deleted, the rest is copied in one go.
- In a durable history, rows refer to each other by number. Copied records therefore keep their numbers, and an empty
  filler takes the place of each omitted one.
"""

from typing import Final

from tq import limits
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Timer
from tq.statemachine.durable import record_ids, references, step_log
from tq.statemachine.durable.pending_copy import FILLER, PendingCopy, read_pending_copy
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table

SLICE_BYTES: Final = 4 * limits.MIB
"""How much one slice copies, including the fixed cost of each record."""
_UNLIMITED: Final = 1 << 62


def copy_records(ctx: ApplyContext, task: t.Task, successor: t.Task, record_numbers: list[int]) -> None:
    """Start copying the step records ``record_numbers`` to ``successor``. The caller must save ``successor``."""
    txn, header = ctx.txn, step_log.read_header(ctx.txn, task)
    # The task may itself be a rerun whose records are still being copied, so finish that copy first.
    _copy_remaining(ctx, task.id)
    numbers = record_numbers
    if header.is_durable:
        chosen = set(record_numbers)
        numbers = [number if number in chosen else FILLER for number in range(record_numbers[-1] + 1)]
    undo_bytes = undo_count = 0
    for number, old_number in enumerate(numbers if header.undo_count else ()):
        undo = txn.get(Table.HISTORY, keys.undo(task.id, old_number))
        if undo is not None:
            txn.put(Table.HISTORY, keys.undo(successor.id, number), undo)
            undo_bytes += len(undo)
            undo_count += 1
    ctx.read_bytes += undo_bytes
    successor.flags |= t.HAS_CHECKPOINT_OR_STEPS
    step_log.write_header(
        txn, successor.id, step_log.Header(len(numbers), undo_bytes, undo_count, is_durable=header.is_durable)
    )
    copy = PendingCopy(source=task.id, copied_count=0, due_ms=0, numbers=numbers)
    budget_bytes = _UNLIMITED if ctx.state_format < replay_only.SLICED_STEP_COPY_FORMAT else SLICE_BYTES
    _copy_slice(ctx, successor.id, copy, budget_bytes)


def on_timer(ctx: ApplyContext, successor: bytes) -> None:
    """Continue copying step records into the task that reruns a finished one, up to SLICE_BYTES at a time."""
    copy = _pop_pending_copy(ctx, successor)
    if copy is None:
        raise AssertionError(f"task {successor.hex()} has a copy timer, but no pending copy")
    _copy_slice(ctx, successor, copy, SLICE_BYTES)


def release(ctx: ApplyContext, task: t.Task) -> None:
    """End all copies to and from a task whose step records are about to be deleted.

    An unfinished copy into this task is dropped. Each copy from this task is completed now.
    """
    if not task.flags & t.HAS_CHECKPOINT_OR_STEPS:
        return
    _pop_pending_copy(ctx, task.id)
    for key, _value in list(scan(ctx.txn, Table.KEYS, keys.copy_reader(task.id))):
        _copy_remaining(ctx, key[keys.COPY_READER_ID])


def _copy_remaining(ctx: ApplyContext, successor: bytes) -> None:
    copy = _pop_pending_copy(ctx, successor)
    if copy is not None:
        _copy_slice(ctx, successor, copy, _UNLIMITED)


def _pop_pending_copy(ctx: ApplyContext, successor: bytes) -> PendingCopy | None:
    copy = read_pending_copy(ctx.txn, successor)
    if copy is not None:
        ctx.txn.delete_many(Table.KEYS, [keys.pending_copy(successor), keys.copy_reader(copy.source, successor)])
        ctx.txn.delete(Table.TIMERS, keys.timer(Timer.STEP_COPY, copy.due_ms, successor))
    return copy


def _copy_slice(ctx: ApplyContext, successor: bytes, copy: PendingCopy, budget_bytes: int) -> None:
    """Copy the next records, up to about ``budget_bytes``, and set a timer if any remain."""
    txn, number, size_bytes, cost_bytes = ctx.txn, copy.copied_count, 0, 0
    id_cost_bytes = 0 if ctx.state_format < replay_only.SMALL_SLICES_FORMAT else step_log.RECORD_COST_BYTES
    while number < len(copy.numbers) and cost_bytes < budget_bytes:
        value = copy.read_source_row(txn, number)
        txn.put(Table.HISTORY, keys.step_log_row(successor, number), value)
        # The tasks that the record names must now be retained for the successor too.
        references.add(ctx, successor, record := value[step_log.TIME_BYTES :])
        cost_bytes += record_ids.estimate_count(record) * id_cost_bytes
        # A row is a timestamp followed by the record. The size counts only the record. The cost, which ``budget_bytes``
        # limits, adds a fixed amount per record.
        size_bytes += len(value) - step_log.TIME_BYTES
        cost_bytes += len(value) - step_log.TIME_BYTES + step_log.RECORD_COST_BYTES
        number += 1
    ctx.read_bytes += cost_bytes
    header = step_log.read_header_of(txn, successor)
    step_log.write_header(txn, successor, header._replace(size_bytes=header.size_bytes + size_bytes))
    if number < len(copy.numbers):
        due_ms = ctx.time_ms + 1  # A later time keeps the next slice out of this entry.
        txn.put(Table.KEYS, keys.pending_copy(successor), copy._replace(copied_count=number, due_ms=due_ms).pack())
        # This row lets the source find its unfinished copies before its records are deleted.
        txn.put(Table.KEYS, keys.copy_reader(copy.source, successor), b"")
        txn.put(Table.TIMERS, keys.timer(Timer.STEP_COPY, due_ms, successor), b"")
