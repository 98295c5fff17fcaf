"""Decides which references (``references.py``) a task keeps after continue-as-new.

Each reference has a *stamp* of the last run that recorded it. Continue-as-new starts a *sweep*, which visits the task's
references in slices while the next run may already be running. It applies the first rule that fits:

1. An item whose ID is in the new arguments (``tq/model/handover_record.py``) counts as recorded by the new run.
2. An item of the run that has just ended is kept for one more run, because its ID may be passed on in another way.
3. A promise with a key is kept, because any later run can request it, and so is a group or chain that contains one.
   That ends after KEYED_KEEP_MS without a request, or after the task has requested KEYED_PROMISES_MAX new ones.
4. Any other item is released.

Except under the first rule, an open promise that the task owns is cancelled. What a task keeps is therefore limited by
two runs, its arguments and the limits of the third rule, however often it continues.

Rejected alternative: keeping everything for a fixed time. A busy task would keep millions of children, and a task that
sleeps for longer would lose all of them.
"""

from typing import Final, NamedTuple

from tq import limits
from tq.model import cbor, handover_record
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.durable import references
from tq.statemachine.durable.references import Stamp
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import load
from tq.store import keys
from tq.store.tables import Table

KEYED_KEEP_MS: Final = limits.PROMISE_MS_DEFAULT
KEYED_PROMISES_MAX: Final = 1_000
_SLICE_ROWS: Final = 1_000
_ROW_COST_BYTES: Final = 4 * limits.KIB  # What one visit costs against an entry's read budget.


class _Sweep(NamedTuple):
    """The progress of an unfinished sweep, which always has a REFERENCES timer.

    Attributes:
        passed_hashes: The hashes of the IDs in the current run's arguments.
        after: The last item visited, or empty.
        is_repeated: Whether the task has continued again meanwhile, so that another sweep must follow. Restarting
            instead would never reach the last references of a task that continues often.
    """

    passed_hashes: bytes
    after: bytes = b""
    is_repeated: bool = False


def begin_run(ctx: ApplyContext, task: Task, last_record: bytes) -> None:
    """Count a new run of the task, and start to sweep. ``last_record`` ends the history of the previous run."""
    txn = ctx.txn
    current = references.read_current_stamp(ctx, task.id) or Stamp(0, 0, ctx.time_ms)
    txn.put(Table.KEYS, keys.current_run(task.id), current._replace(run=current.run + 1).pack())
    sweep, unfinished = _Sweep(handover_record.read_hashes(last_record)), _read_sweep(ctx, task.id)
    if unfinished is None:
        _sweep_slice(ctx, task, sweep)
    else:
        txn.put(Table.KEYS, keys.sweep(task.id), cbor.dumps([sweep.passed_hashes, unfinished.after, True]))


def on_timer(ctx: ApplyContext, task_id: bytes) -> None:
    """Continue a task's sweep, or the deletion of a purged task's references.

    If a new task has the ID of the purged one, the remaining references are deleted with that task.
    """
    task = load(ctx, task_id)
    if task is None:
        references.delete_slice(ctx, task_id)
    elif (sweep := _read_sweep(ctx, task_id)) is not None:
        _sweep_slice(ctx, task, sweep)


def _read_sweep(ctx: ApplyContext, task_id: bytes) -> _Sweep | None:
    raw = ctx.txn.get(Table.KEYS, keys.sweep(task_id))
    ctx.read_bytes += len(raw or b"")
    return None if raw is None else _Sweep(*cbor.loads(raw))


def _sweep_slice(ctx: ApplyContext, task: Task, sweep: _Sweep) -> None:
    txn, prefix = ctx.txn, keys.reference(task.id)
    if not ctx.is_read_budget_spent:
        start = keys.after(prefix + sweep.after) if sweep.after else prefix
        rows = txn.scan(Table.KEYS, start, keys.prefix_end(prefix), _SLICE_ROWS)
        ctx.read_bytes += len(rows) * _ROW_COST_BYTES
        _visit(ctx, task, sweep.passed_hashes, [(key[keys.REFERENCE_ITEM], value) for key, value in rows])
        if len(rows) == _SLICE_ROWS:
            sweep = sweep._replace(after=rows[-1][0][keys.REFERENCE_ITEM])
        elif sweep.is_repeated:
            sweep = _Sweep(sweep.passed_hashes)
        else:
            txn.delete(Table.KEYS, keys.sweep(task.id))
            return
    txn.put(Table.KEYS, keys.sweep(task.id), cbor.dumps(list(sweep)))
    references.set_timer(ctx, task.id)


def _visit(ctx: ApplyContext, task: Task, passed_hashes: bytes, rows: list[tuple[bytes, bytes]]) -> None:
    """Apply the rules to ``(item ID, packed stamp)`` pairs."""
    txn, current = ctx.txn, references.read_current_stamp(ctx, task.id)
    if current is None:
        raise AssertionError(f"task {task.id.hex()} has a sweep, but has not continued as new")
    abandoned = []
    for id, packed in rows:
        stamp = Stamp.unpack(packed) if packed else Stamp(0, 0, ctx.time_ms)  # The first run writes no stamps.
        if stamp.run == current.run:
            continue
        if handover_record.contains(passed_hashes, id):
            txn.put(Table.KEYS, keys.reference(task.id, id), current.pack())
            references.retain(txn, task.id, id)
            continue
        if txn.delete(Table.KEYS, keys.owned_promise(task.id, id)) and references.is_open_promise(txn, id):
            abandoned.append(id)
        if stamp.run == current.run - 1 or not packed:
            txn.put(Table.KEYS, keys.reference(task.id, id), stamp.pack())
            txn.put(Table.KEYS, keys.dependent(id, task.id), keys.EARLIER_RUN)
        elif not (_is_recent(stamp, current) and references.holds_keyed_promise(ctx, id)):
            references.remove(txn, task.id, id)
    references.queue_cancellations(ctx, task, abandoned)


def _is_recent(stamp: Stamp, current: Stamp) -> bool:
    return (
        current.time_ms - stamp.time_ms < KEYED_KEEP_MS and current.keyed_count - stamp.keyed_count < KEYED_PROMISES_MAX
    )
