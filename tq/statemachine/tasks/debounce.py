"""Debouncing: of the tasks submitted in quick succession with the same queue, type and key, only the last one runs.

Each task is delayed. If another arrives in the meantime, the earlier task is cancelled with reason ``replaced``, and
its dependents move to the new task. An optional maximum wait, counted from the first task, ensures that a continuous
stream is still served.

A task that has started cannot be replaced, so the broker gives the tasks an order key if they have none. A task that is
waiting for a retry can be replaced again (``debounced_retries.py``).

Tasks that replace each other form a *chain*, identified by the ID of its first task. Each task points to its chain, and
the chain points to its latest task, so finding the replacement takes constant time. A task that is replaced in its
backoff links its chain to another.

Rows in KEYS:

- Debounce key: the waiting task's ID, the submit time of the first task (u64), and the chain. The row is deleted when
  the task starts or ends, and written again for its backoff.
- Replaced task: its chain.
- Chain: the ID of its latest task, and the number of replaced tasks that still exist (u64).
"""

from collections.abc import Iterable
from typing import Final

from tq.model.enums import FINAL_STATES
from tq.model.task_spec import Spec, parse
from tq.statemachine import format_version
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.log_formats import ORDERED_DEBOUNCE_FORMAT
from tq.statemachine.tasks.task import Task, state_of
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_TASK_ID: Final = slice(16)
_FIRST_SUBMIT_MS: Final = slice(16, 24)
_CHAIN: Final = slice(24, None)  # Empty until the first task is replaced.
_REPLACED_COUNT: Final = slice(16, None)
_LINKS_MAX: Final = 1_000  # Beyond this many chains, the caller gets a replaced task, from which it can continue.


def with_order_key(spec: Spec) -> Spec:
    """Give a debounced task without an order key a derived one. No submitted key can contain a control character."""
    if spec.debounce is None or spec.order_key is not None:
        return spec
    return spec._replace(order_key=f"{spec.type}\0{spec.debounce[0]}")


def name_order_key(spec: Spec) -> str:
    """Return the key that orders a task, for messages."""
    return spec.order_key or (spec.debounce[0] if spec.debounce else "")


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
    txn.put(Table.KEYS, _debounce_key(spec), spec.id + row[_TASK_ID.stop :])
    link_to_holder(txn, spec, row[_TASK_ID])
    return row[_TASK_ID]


def find_holder(txn: ReadTxn, spec: Spec) -> bytes | None:
    """Return the ID of the task that a new task with the debounce key of ``spec`` would replace, or None."""
    row = txn.get(Table.KEYS, _debounce_key(spec))
    return None if row is None else row[_TASK_ID]


def link_to_holder(txn: Txn, spec: Spec, id: bytes) -> None:
    """Record that the holder of the debounce key of ``spec`` replaces the task ``id``."""
    row = txn.get(Table.KEYS, _debounce_key(spec))
    assert row is not None
    chain = row[_CHAIN] or id
    txn.put(Table.KEYS, _debounce_key(spec), row[: _CHAIN.start] + chain)
    txn.put(Table.KEYS, keys.replaced(id), chain)
    _update_chain(txn, chain, row[_TASK_ID], change=1)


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
    latest_id, _replaced_count = _read_chain(txn, chain)
    _update_chain(txn, chain, latest_id, change=-1)


def _latest_task(txn: ReadTxn, chain: bytes) -> bytes:
    for _ in range(_LINKS_MAX):
        latest_id, _replaced_count = _read_chain(txn, chain)
        next_chain = txn.get(Table.KEYS, keys.replaced(latest_id))
        if next_chain is None or format_version.load(txn) < ORDERED_DEBOUNCE_FORMAT:
            break
        chain = next_chain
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
