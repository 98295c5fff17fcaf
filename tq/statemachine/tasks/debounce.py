"""Debouncing: of the tasks submitted in quick succession with the same queue, type and key, only the last one runs.

Each task is delayed. If another arrives in the meantime, the earlier task is cancelled with reason ``replaced``, and
its dependents move to the new task. An optional maximum wait, counted from the first task, ensures that a continuous
stream is still served.

Tasks that replace each other form a *chain*, identified by the ID of its first task. Each task points to its chain, and
the chain points to its latest task, so finding the replacement takes constant time.

Rows in KEYS:

- Debounce key: the waiting task's ID, the submit time of the first task (u64), and the chain. The row is deleted when
  the task starts or ends.
- Replaced task: its chain.
- Chain: the ID of its latest task, and the number of replaced tasks that still exist (u64).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tq.model.enums import FINAL_STATES
from tq.model.task_spec import Spec, parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks.task import Task, state_of
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_TASK_ID: Final = slice(16)
_FIRST_SUBMIT_MS: Final = slice(16, 24)
_CHAIN: Final = slice(24, None)  # Empty until the first task is replaced.
_REPLACED_COUNT: Final = slice(16, None)


def due_ms(txn: ReadTxn, spec: Spec, now_ms: int) -> int:
    """Return the time at which a new debounced task may start.

    That is normally one debounce delay from now. If a maximum wait is set, it is no later than that long after the
    first submission with this debounce key.
    """
    assert spec.debounce is not None
    _key, wait_ms, at_most_ms = spec.debounce
    due = now_ms + wait_ms
    row = txn.get(Table.KEYS, _debounce_key(spec))
    return min(due, (keys.unpack_u64(row[_FIRST_SUBMIT_MS]) if row else now_ms) + at_most_ms) if at_most_ms else due


def replace_previous(ctx: ApplyContext, spec: Spec) -> bytes | None:
    """Make a new task the holder of its debounce key. Return the ID of the holder that it replaces, or None."""
    txn, row = ctx.txn, ctx.txn.get(Table.KEYS, _debounce_key(spec))
    if row is None:
        txn.put(Table.KEYS, _debounce_key(spec), spec.id + keys.pack_u64(ctx.time_ms))
        return None
    previous, first_submit_time = row[_TASK_ID], row[_FIRST_SUBMIT_MS]
    chain = row[_CHAIN] or previous
    txn.put(Table.KEYS, _debounce_key(spec), spec.id + first_submit_time + chain)
    txn.put(Table.KEYS, keys.replaced(previous), chain)
    _update_chain(txn, chain, spec.id, change=1)
    return previous


def release_key(ctx: ApplyContext, task: Task) -> None:
    """Release the debounce key of a task that started or ended, so that it cannot be replaced."""
    spec = parse(ctx.txn.get(Table.SPECS, task.id) or b"")
    if spec.debounce is not None:
        row = ctx.txn.get(Table.KEYS, _debounce_key(spec))
        # A newer task may already hold the key.
        if row is not None and row[_TASK_ID] == task.id:
            ctx.txn.delete(Table.KEYS, _debounce_key(spec))


def find_replacement(txn: ReadTxn, id: bytes) -> bytes:
    """Return the ID of the task's latest replacement, or ``id`` if it was not replaced."""
    chain = txn.get(Table.KEYS, keys.replaced(id))
    return id if chain is None else _latest_task(txn, chain)


def find_replacements(txn: ReadTxn, ids: Iterable[bytes]) -> dict[bytes, bytes]:
    """Map each of these tasks that debouncing replaced to its latest replacement."""
    chains = txn.get_many(Table.KEYS, list(map(keys.replaced, ids)))
    return {key[keys.REPLACED_ID]: _latest_task(txn, chain) for key, chain in chains.items()}


def find_finished_replacement(txn: ReadTxn, id: bytes) -> bytes:
    """Return the ID of the task's latest replacement if that has finished, otherwise ``id``."""
    last = find_replacement(txn, id)
    raw = txn.get(Table.TASKS, last) if last != id else None
    return last if raw is not None and state_of(raw) in FINAL_STATES else id


def leave_chain(txn: Txn, id: bytes) -> None:
    """Remove a replaced task from its chain, because the task is retried or purged."""
    chain = txn.get(Table.KEYS, keys.replaced(id))
    if chain is None:
        raise AssertionError(f"task {id.hex()} is marked as replaced but has no replacement")
    txn.delete(Table.KEYS, keys.replaced(id))
    _update_chain(txn, chain, _latest_task(txn, chain), change=-1)


def _latest_task(txn: ReadTxn, chain: bytes) -> bytes:
    latest_id, _replaced_count = _read_chain(txn, chain)
    return latest_id


def _read_chain(txn: ReadTxn, chain: bytes) -> tuple[bytes, int]:
    """Return ``(latest task ID, count of replaced tasks)`` for a chain, or ``(b"", 0)`` if it has no row."""
    row = txn.get(Table.KEYS, keys.successor(chain))
    return (b"", 0) if row is None else (row[_TASK_ID], keys.unpack_u64(row[_REPLACED_COUNT]))


def _update_chain(txn: Txn, chain: bytes, last: bytes, change: int) -> None:
    """Set a chain's latest task, and add ``change`` to its count of replaced tasks. Delete the row at 0."""
    _previous_last, count = _read_chain(txn, chain)
    count += change
    if count:
        txn.put(Table.KEYS, keys.successor(chain), last + keys.pack_u64(count))
    else:
        txn.delete(Table.KEYS, keys.successor(chain))


def _debounce_key(spec: Spec) -> bytes:
    assert spec.debounce is not None
    # `spec.debounce` is (key, delay, maximum wait).
    return keys.debounced(spec.queue, spec.type, spec.debounce[0])
