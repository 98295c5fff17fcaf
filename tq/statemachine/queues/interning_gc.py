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
from tq.statemachine.apply_context import Entry
from tq.statemachine.commands import NamesForget
from tq.statemachine.limits import fairness
from tq.statemachine.queues.interning import Names
from tq.statemachine.tasks.task import QUEUE_AT, TYPE_AT
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_TASKS, _QUEUES, _TYPES, _END = range(4)


@attrs.define
class _Sweep:
    number: int
    range: int = _TASKS
    last: bytes = b""


def names_forget(entry: Entry, command: NamesForget) -> bool:
    """Begin a sweep, or go on with it for ``limit`` rows. Answers whether it is over."""
    txn = entry.txn
    raw = txn.get(Table.META, keys.SWEEP)
    sweep = _Sweep(entry.index) if raw is None else _Sweep(*cbor.loads(raw))
    for names in (entry.queues, entry.types):
        if names.sweep != sweep.number:
            names.sweep = sweep.number
            names.seen.clear()
    walk = _keep_of_tasks if sweep.range == _TASKS else _forget_names
    if walk(entry, sweep, command.limit) < command.limit:
        sweep.range, sweep.last = sweep.range + 1, b""
    is_over = sweep.range == _END
    if is_over:
        txn.delete(Table.META, keys.SWEEP)
        for names in (entry.queues, entry.types):
            names.sweep = 0
            names.seen.clear()
    else:
        txn.put(Table.META, keys.SWEEP, cbor.dumps(list(attrs.astuple(sweep))))
    return is_over


def under_way(txn: ReadTxn) -> int:
    """The number of the sweep; 0: there is none."""
    raw = txn.get(Table.META, keys.SWEEP)
    return 0 if raw is None else int(cbor.loads(raw)[0])


def _keep_of_tasks(entry: Entry, sweep: _Sweep, limit: int) -> int:
    rows = entry.txn.scan(Table.TASKS, sweep.last + b"\0", None, limit)
    assert TYPE_AT == QUEUE_AT + 4
    for pair in sorted({raw[QUEUE_AT : QUEUE_AT + 8] for _, raw in rows}):
        queue, type_ = keys.READY_PAIR.unpack(pair)
        entry.queues.keep(entry.txn, queue)
        entry.types.keep(entry.txn, type_)
    if rows:
        sweep.last = rows[-1][0]
    return len(rows)


def _forget_names(entry: Entry, sweep: _Sweep, limit: int) -> int:
    kind = keys.KIND_QUEUE if sweep.range == _QUEUES else keys.KIND_TYPE
    names: Names = entry.queues if sweep.range == _QUEUES else entry.types
    rows = entry.txn.scan(Table.NAMES, (sweep.last or kind) + b"\0", keys.after(kind), limit)
    for key, _ in rows:
        number = keys.number_in_key(key)
        if number in names.seen:
            continue
        if names is entry.types or (not entry.rules.has(number) and fairness.forget(entry, number, limit)):
            names.forget(entry.txn, number)
    if rows:
        sweep.last = rows[-1][0]
    return len(rows)
