"""The NAMES_FORGET command, an incremental mark-and-sweep collector for unused queue and type names.

No counter records how many tasks use a type, because that would cost a write for every task. Instead, the collector
occasionally scans the whole state, in one bounded slice per entry. It first scans all tasks and marks their names. It
then scans the queue names and the type names, and deletes those that are unmarked. A name that a new task uses in the
meantime is also marked (``NameTable.intern``), whichever phase is running. A task's names never change.

Only tasks keep names in use. Sessions and bulk jobs store the names themselves, and a queue with settings always keeps
its name. Tombstones refer to their queue by number, so a deleted queue name is retired for them (``tombstones.py``).

The collector's progress is stored in META as the CBOR array ``[number, phase, last key]``. Its number is the index of
the entry that started it. A mark is that number stored beside a name, so marks never need to be cleared.
"""

import attrs

from tq.model import cbor
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import NamesForget
from tq.statemachine.limits import fairness
from tq.statemachine.queues.interning import NameTable
from tq.statemachine.tasks import tombstones
from tq.statemachine.tasks.task import QUEUE_OFFSET, TYPE_OFFSET
from tq.store import keys
from tq.store.tables import Table

_TASKS, _QUEUES, _TYPES, _END = range(4)


@attrs.define
class _Sweep:
    """The stored progress of one garbage collection."""

    number: int
    phase: int = _TASKS
    last_key: bytes = b""


def collect_names(ctx: ApplyContext, command: NamesForget) -> bool:
    """Run one step of the garbage collection of unused queue and task type names. Return whether it has finished.

    Each step scans up to ``command.limit`` rows, and a shorter scan ends the phase.
    """
    txn = ctx.txn
    raw = txn.get(Table.META, keys.SWEEP)
    sweep = _Sweep(ctx.index) if raw is None else _Sweep(*cbor.loads(raw))
    ctx.submit_templates.clear()
    # Tell the name tables about a new sweep, so that they also mark the names that new tasks use while it runs.
    for names in (ctx.queues, ctx.types):
        if names.sweep != sweep.number:
            names.sweep = sweep.number
            names.marked.clear()
    run_phase = _mark_task_names if sweep.phase == _TASKS else _delete_unmarked
    if run_phase(ctx, sweep, command.limit) < command.limit:
        sweep.phase, sweep.last_key = sweep.phase + 1, b""
    is_over = sweep.phase == _END
    if is_over:
        txn.delete(Table.META, keys.SWEEP)
        for names in (ctx.queues, ctx.types):
            names.sweep = 0
            names.marked.clear()
    else:
        txn.put(Table.META, keys.SWEEP, cbor.dumps(list(attrs.astuple(sweep))))
    return is_over


def _mark_task_names(ctx: ApplyContext, sweep: _Sweep, limit: int) -> int:
    """Mark the queue and type names of the next ``limit`` tasks as in use. Return the number of tasks scanned."""
    rows = ctx.txn.scan(Table.TASKS, keys.after(sweep.last_key), None, limit)
    # The 4-byte queue and type numbers are adjacent in a header, so they are sliced out and deduplicated together.
    assert TYPE_OFFSET == QUEUE_OFFSET + 4
    for packed_numbers in sorted({raw[QUEUE_OFFSET : QUEUE_OFFSET + 8] for _, raw in rows}):
        queue, type_ = keys.READY_PAIR.unpack(packed_numbers)  # That struct has the same layout.
        ctx.queues.mark(ctx.txn, queue)
        ctx.types.mark(ctx.txn, type_)
    if rows:
        sweep.last_key = rows[-1][0]
    return len(rows)


def _delete_unmarked(ctx: ApplyContext, sweep: _Sweep, limit: int) -> int:
    """Scan the next ``limit`` queue names or type names, and delete those that no task uses. Return the number scanned.

    An unused queue name is still kept if the queue has settings. A queue that served its tasks in round-robin order
    also has rows for that order. They are deleted ``limit`` at a time, and the name is kept until none remain.
    """
    kind = keys.KIND_QUEUE if sweep.phase == _QUEUES else keys.KIND_TYPE
    names: NameTable = ctx.queues if sweep.phase == _QUEUES else ctx.types
    rows = ctx.txn.scan(Table.NAMES, keys.after(sweep.last_key or kind), keys.prefix_end(kind), limit)
    for key, name in rows:
        number = keys.unpack_name_number(key)
        if number in names.marked:
            continue
        # ``delete_queue`` deletes the round-robin rows, and returns whether all of them are gone.
        if names is ctx.types or (
            not ctx.queue_settings.has_settings(number) and fairness.delete_queue(ctx, number, limit)
        ):
            names.delete(ctx.txn, number)
            if names is ctx.queues and number not in names.names:
                tombstones.retire_queue(ctx, number, name.decode())
    if rows:
        sweep.last_key = rows[-1][0]
    return len(rows)
