"""Takes the work item of a retry or plan out of the work queue while it waits, for example for a stopping task."""

from typing import Any, Final

from tq.model import cbor
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Timer
from tq.statemachine.workflows import group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

STOPPING_POLL_MS: Final = 250


def park(ctx: ApplyContext, id: bytes, work: list[Any], due_ms: int = 0) -> bool:
    """Keep the work item of a task or group until ``wake`` is called. Return whether it has replaced another item."""
    has_replaced = ctx.txn.delete(Table.KEYS, keys.parked_work(id))
    write(ctx.txn, id, work, due_ms)
    return has_replaced


def write(txn: Txn, id: bytes, work: list[Any], due_ms: int) -> None:
    txn.put(Table.KEYS, keys.parked_work(id), cbor.dumps([due_ms, work]))


def poll(ctx: ApplyContext, id: bytes, work: list[Any], wait_ms: int = STOPPING_POLL_MS) -> bool:
    """Park a work item for ``wait_ms``. The result is that of ``park``."""
    due_ms = ctx.time_ms + wait_ms
    ctx.txn.put(Table.TIMERS, keys.timer(Timer.PARKED_WORK, due_ms, id), b"")
    return park(ctx, id, work, due_ms)


def is_parked(txn: ReadTxn, id: bytes) -> bool:
    return txn.get(Table.KEYS, keys.parked_work(id)) is not None


def cancel(ctx: ApplyContext, id: bytes) -> None:
    """Delete a parked work item and its timer, which would cost a log entry."""
    if (raw := ctx.txn.get(Table.KEYS, keys.parked_work(id))) is not None:
        due_ms, _work = cbor.loads(raw)
        ctx.txn.delete(Table.KEYS, keys.parked_work(id))
        ctx.txn.delete(Table.TIMERS, keys.timer(Timer.PARKED_WORK, due_ms, id))


def wake(ctx: ApplyContext, id: bytes) -> None:
    """Queue the parked work item of a task or group if it is due. A replaced item may have left a timer."""
    if (raw := ctx.txn.get(Table.KEYS, keys.parked_work(id))) is not None:
        due_ms, work = cbor.loads(raw)
        if due_ms <= ctx.time_ms:
            ctx.txn.delete(Table.KEYS, keys.parked_work(id))
            group.queue_work(ctx, work)
