"""Debounce: of tasks of one type and queue that come in quick succession under one key, the last one runs.

Each waits for a while before it may start. If another one comes meanwhile, that takes its place: the earlier one ends
as ``cancelled``, reason ``replaced``, and who depends on it depends on the later one from then on
(``statemachine/workflows/dependencies.py``). So that a stream that never pauses is served too, the wait may have an end, counted from the
first one that was put off.

Those that replaced each other are a *run*, named after the first one. Each names its run, and that the last of them: so
that one is found at once, however many there were.

| key in KEYS       | value                                                                                          |
|-------------------|------------------------------------------------------------------------------------------------|
| key               | id of the task that waits, since when the first one was put off u64, run; until it starts or ends |
| replaced task     | its run                                                                                        |
| run               | id of its last task, and how many replaced ones are there u64                                  |
"""  # noqa: W505 - a table

from __future__ import annotations

from collections.abc import Iterable

from tq import limits
from tq.model.enums import FINAL_STATES
from tq.model.task_spec import Spec, parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks.task import Task, state_of
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


def due_ms(txn: ReadTxn, spec: Spec, now_ms: int) -> int:
    """When a new task may start."""
    assert spec.debounce is not None
    _key, wait_ms, at_most_ms = spec.debounce
    due = now_ms + wait_ms
    row = txn.get(Table.KEYS, _debounce_key(spec))
    return min(due, (keys.unpack_u64(row[16:24]) if row else now_ms) + at_most_ms) if at_most_ms else due


def replace_previous(entry: ApplyContext, spec: Spec) -> bytes | None:
    """A new task is the one that waits. Returns the id of the one that did before: it has been replaced."""
    txn, row = entry.txn, entry.txn.get(Table.KEYS, _debounce_key(spec))
    if row is None:
        txn.put(Table.KEYS, _debounce_key(spec), spec.id + keys.pack_u64(entry.time_ms))
        return None
    former, since, run = row[:16], row[16:24], row[24:] or row[:16]
    txn.put(Table.KEYS, _debounce_key(spec), spec.id + since + run)
    txn.put(Table.KEYS, keys.replaced(former), run)
    _update_chain(txn, run, spec.id, 1)
    return former


def release_key(entry: ApplyContext, task: Task) -> None:
    """It has started or ended: the next one under its key replaces nobody."""
    spec = parse(entry.txn.get(Table.SPECS, task.id) or b"")
    if spec.debounce is not None:
        row = entry.txn.get(Table.KEYS, _debounce_key(spec))
        if row is not None and row[:16] == task.id:
            entry.txn.delete(Table.KEYS, _debounce_key(spec))


def find_replacement(txn: ReadTxn, id: bytes) -> bytes:
    """The last one that took the place of a task; itself, if none did."""
    run = txn.get(Table.KEYS, keys.replaced(id))
    return id if run is None else _read_chain(txn, run)[0]


def find_replacements(txn: ReadTxn, ids: Iterable[bytes]) -> dict[bytes, bytes]:
    """Map each of these tasks that was replaced to its latest replacement. This is ``heir`` for many tasks."""
    runs = txn.get_many(Table.KEYS, list(map(keys.replaced, ids)))
    return {key[-limits.ID_BYTES :]: _read_chain(txn, run)[0] for key, run in runs.items()}


def find_finished_replacement(txn: ReadTxn, id: bytes) -> bytes:
    """The same, if that has ended; else the task itself, which says who took its place."""
    last = find_replacement(txn, id)
    raw = txn.get(Table.TASKS, last) if last != id else None
    return last if raw is not None and state_of(raw) in FINAL_STATES else id


def leave_chain(txn: Txn, id: bytes) -> None:
    """A replaced task begins anew, or leaves."""
    run = txn.get(Table.KEYS, keys.replaced(id))
    assert run is not None, f"task {id.hex()} is marked as replaced but has no replacement"
    txn.delete(Table.KEYS, keys.replaced(id))
    _update_chain(txn, run, _read_chain(txn, run)[0], -1)


def _read_chain(txn: ReadTxn, run: bytes) -> tuple[bytes, int]:
    """And how many it has replaced that are there."""
    row = txn.get(Table.KEYS, keys.successor(run))
    return (b"", 0) if row is None else (row[:16], keys.unpack_u64(row[16:]))


def _update_chain(txn: Txn, run: bytes, last: bytes, change: int) -> None:
    count = _read_chain(txn, run)[1] + change
    if count:
        txn.put(Table.KEYS, keys.successor(run), last + keys.pack_u64(count))
    else:
        txn.delete(Table.KEYS, keys.successor(run))


def _debounce_key(spec: Spec) -> bytes:
    assert spec.debounce is not None
    return keys.debounced(spec.queue, spec.type, spec.debounce[0])
