"""Keeps a batch's charge alive when the broker ends the lease of one item while the handler is still running.

The *carrier* is the item that holds the charge for named limits. That is the first item, until its timeout, deadline or
cancellation passes the role to another running item. The worker always settles with the first item's ID and fence, so a
forwarding row leads from those to the current carrier.
"""

from tq.model import cbor
from tq.model.named_limits import TASK_CHARGE
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import read_leases
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table


def hand_over(ctx: ApplyContext, task: Task) -> None:
    """If a task whose lease is about to end is a carrier, let another running item of its batch replace it."""
    if task.named is None or not task.named.batch_size:
        return
    txn, first_fence = ctx.txn, task.named.batch_fence
    first_id, carrier_id = _read(ctx, first_fence) or (task.id, task.id if task.fence == first_fence else None)
    if carrier_id != task.id:
        return
    fences = range(first_fence, first_fence + task.named.batch_size)
    others = [id for id, fence in read_leases(txn, task.session) if fence in fences and id != task.id]
    if not others:
        return
    successor = max(others)  # Simultaneous timers fire in ID order, so they cause only one handover.
    txn.put(Table.KEYS, keys.batch_carrier(first_fence), cbor.dumps([first_id, successor]))
    if (charge := txn.get(Table.KEYS, keys.charge(task.id, TASK_CHARGE))) is not None:
        txn.delete(Table.KEYS, keys.charge(task.id, TASK_CHARGE))
        txn.put(Table.KEYS, keys.charge(successor, TASK_CHARGE), charge)


def find(ctx: ApplyContext, id: bytes, fence: int) -> bytes | None:
    """Return the ID of the running item that has replaced this first item as the carrier, if there is one."""
    first_id, carrier_id = _read(ctx, fence) or (None, None)
    return carrier_id if first_id == id else None


def on_lease_end(ctx: ApplyContext, id: bytes, first_fence: int) -> None:
    """Delete a batch's forwarding row if it leads to this item."""
    _first_id, carrier_id = _read(ctx, first_fence) or (None, None)
    if carrier_id == id:
        ctx.txn.delete(Table.KEYS, keys.batch_carrier(first_fence))


def _read(ctx: ApplyContext, first_fence: int) -> list[bytes] | None:
    raw = ctx.txn.get(Table.KEYS, keys.batch_carrier(first_fence))
    return None if raw is None else list(cbor.loads(raw))
