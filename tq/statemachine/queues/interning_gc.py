"""NAMES_FORGET: names of queues and types that nothing has any more are given back, by a sweep in slices.

Theory. How many tasks a type has, ended ones too, is written nowhere: it would cost every task a row. So the whole
state is looked at once in a while, as a garbage collector does, a bounded slice an entry. A sweep walks over three
ranges: all tasks, whose names it keeps; then the names of queues, then those of types, of which it forgets what it did
not keep. What is named by a new task meanwhile is kept, too (``Names.number``), wherever the sweep is. A task never
changes its names.

Nothing else has the numbers: sessions, jobs and tombstones have names, and a queue with settings keeps its own.

The sweep stands in META as CBOR ``[number, range, last key]``. Its number is the index of the entry that began it, and
stands beside the number of each name that it keeps: so there is nothing to clean up behind it.
"""

from __future__ import annotations

import attrs

from tq.model import cbor
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import NamesForget
from tq.statemachine.limits import fairness
from tq.statemachine.queues.interning import NameTable
from tq.statemachine.tasks.task import QUEUE_OFFSET, TYPE_OFFSET
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_TASKS, _QUEUES, _TYPES, _END = range(4)


@attrs.define
class _Sweep:
    number: int
    phase: int = _TASKS
    last_key: bytes = b""


def collect_names(entry: ApplyContext, command: NamesForget) -> bool:
    """Begin a sweep, or go on with it for ``limit`` rows. Answers whether it is over."""
    txn = entry.txn
    raw = txn.get(Table.META, keys.SWEEP)
    sweep = _Sweep(entry.index) if raw is None else _Sweep(*cbor.loads(raw))
    for names in (entry.queues, entry.types):
        if names.sweep != sweep.number:
            names.sweep = sweep.number
            names.marked.clear()
    walk = _mark_task_names if sweep.phase == _TASKS else _delete_unmarked
    if walk(entry, sweep, command.limit) < command.limit:
        sweep.phase, sweep.last_key = sweep.phase + 1, b""
    is_over = sweep.phase == _END
    if is_over:
        txn.delete(Table.META, keys.SWEEP)
        for names in (entry.queues, entry.types):
            names.sweep = 0
            names.marked.clear()
    else:
        txn.put(Table.META, keys.SWEEP, cbor.dumps(list(attrs.astuple(sweep))))
    return is_over


def current_sweep(txn: ReadTxn) -> int:
    """The number of the sweep; 0: there is none."""
    raw = txn.get(Table.META, keys.SWEEP)
    return 0 if raw is None else int(cbor.loads(raw)[0])


def _mark_task_names(entry: ApplyContext, sweep: _Sweep, limit: int) -> int:
    rows = entry.txn.scan(Table.TASKS, sweep.last_key + b"\0", None, limit)
    assert TYPE_OFFSET == QUEUE_OFFSET + 4
    for pair in sorted({raw[QUEUE_OFFSET : QUEUE_OFFSET + 8] for _, raw in rows}):
        queue, type_ = keys.READY_PAIR.unpack(pair)
        entry.queues.mark(entry.txn, queue)
        entry.types.mark(entry.txn, type_)
    if rows:
        sweep.last_key = rows[-1][0]
    return len(rows)


def _delete_unmarked(entry: ApplyContext, sweep: _Sweep, limit: int) -> int:
    kind = keys.KIND_QUEUE if sweep.phase == _QUEUES else keys.KIND_TYPE
    names: NameTable = entry.queues if sweep.phase == _QUEUES else entry.types
    rows = entry.txn.scan(Table.NAMES, (sweep.last_key or kind) + b"\0", keys.prefix_end(kind), limit)
    for key, _ in rows:
        number = keys.unpack_name_number(key)
        if number in names.marked:
            continue
        if names is entry.types or (
            not entry.queue_settings.has_settings(number) and fairness.delete_queue(entry, number, limit)
        ):
            names.delete(entry.txn, number)
    if rows:
        sweep.last_key = rows[-1][0]
    return len(rows)
