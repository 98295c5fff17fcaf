"""Lets compensations use an order key whose holder is waiting for their cleanup (``durable/cleanup.py``).

Such compensations would deadlock behind the holder. They *borrow* the key: their header gets a second ID for it,
under which they still run one at a time. A compensation that finishes gets the key's own ID back, so a later retry
waits for its turn like any other task.
"""

from __future__ import annotations

from tq.statemachine.limits.key_limit_record import BORROWED_ORDER, ORDER
from tq.statemachine.tasks.task import KeyLimitIds, Task
from tq.store import keys

_KIND = slice(keys.U32.size, keys.U32.size + 1)  # In a limit's ID, the kind follows the queue's number.


def borrow(limit_ids: KeyLimitIds) -> KeyLimitIds:
    """Return the limits of a task that borrows its order key. The task must not have been pending yet."""
    return _with_kind(limit_ids, BORROWED_ORDER)


def is_borrowed(limit_ids: KeyLimitIds) -> bool:
    return limit_ids.order[_KIND] == BORROWED_ORDER


def give_back(task: Task) -> None:
    """Restore a task's order key, unless the task is queued under the borrowed one. The caller saves the task."""
    if task.limits is not None and is_borrowed(task.limits) and not task.limits.is_in_order_queue:
        task.limits = _with_kind(task.limits, ORDER)


def own_id(order_id: bytes) -> bytes:
    """Return an order key's own ID, given that or its borrowed one."""
    return _replace_kind(order_id, ORDER)


def both_ids(order_id: bytes) -> tuple[bytes, bytes]:
    """Return an order key's own ID and its borrowed one."""
    return own_id(order_id), _replace_kind(order_id, BORROWED_ORDER)


def _with_kind(limit_ids: KeyLimitIds, kind: bytes) -> KeyLimitIds:
    return limit_ids._replace(order=_replace_kind(limit_ids.order, kind))


def _replace_kind(order_id: bytes, kind: bytes) -> bytes:
    return order_id[: _KIND.start] + kind + order_id[_KIND.stop :]
