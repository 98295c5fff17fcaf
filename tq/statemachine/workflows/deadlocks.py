"""Detect whether waiting for another task would make a task wait for itself.

Dependencies alone cannot form a cycle, because a new task depends only on existing ones. But a running task can
delegate to, or await, tasks that already depend on it or that need the order key it holds. The detector first collects
everything that waits for the task, then checks whether the new targets wait for any of those or for their order keys.

Every search is bounded. The targets were just submitted, so a problem is close to them, and scanning a large group
would make each entry too expensive. Group members that need an order key are found through that key's queue instead.
"""

from typing import Final

from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.task_spec import parse
from tq.statemachine import stored_text
from tq.statemachine.durable import awaited_children
from tq.statemachine.limits import key_limit_record, key_limits
from tq.statemachine.tasks import debounce, stopping_holders
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import dependency_edges, group
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

VISITS_MAX: Final = 100


class DeadlockDetector:
    """Finds out whether a task or group would wait for itself if it waited for certain other items."""

    def __init__(self, txn: ReadTxn, id: bytes, *, includes_running_parents: bool = False) -> None:
        """Find the *waiters*: the task or group ``id``, and all unfinished tasks and groups that wait for it.

        A group waits for its members, and a task waits for its dependencies. Indirect waiters are included, up to
        ``VISITS_MAX``. If ``id`` waited for any of them, it would wait for itself.

        A task in cleanup waits for all the children that it has awaited. With ``includes_running_parents``, it counts
        before its cleanup too, because the broker cannot see the waits of a running task.
        """
        self._txn = txn
        self.waiters: set[bytes] = set()
        # Tasks with the same order key run one at a time, so a waiter with such a key blocks later tasks too. This maps
        # each of those keys to the waiter's ID.
        self.order_key_holders: dict[bytes, bytes] = {}
        remaining = [id]
        while remaining and len(self.waiters) < VISITS_MAX:
            current = remaining.pop()
            item = _read_unfinished(txn, current)
            if item is None or current in self.waiters:
                continue
            self.waiters.add(current)
            if isinstance(item, Task) and item.limits is not None and item.limits.is_in_order_queue:
                self.order_key_holders[item.limits.order] = current
            if item.member is not None:
                remaining.append(item.member.group)
            if isinstance(item, Group):
                remaining += item.mirrors
            remaining += [child.id for child in dependency_edges.iter_children(txn, current, VISITS_MAX)]
            if (parent := awaited_children.find_parent(txn, current)) is not None:
                _state, reason = dependency_edges.read_state(txn, parent)
                if includes_running_parents or reason == Reason.CLEANUP:
                    remaining.append(parent)

    def find_deadlock(self, *ids: bytes) -> stored_text.Message | None:
        """Describe the deadlock that would result if this detector's task waited for ``ids``, or return None.

        The search follows everything that ``ids`` wait for, up to a fixed number of items. There is a deadlock if it
        reaches one of ``self.waiters``, which are the task itself and the items that wait for it. There is also one if
        it reaches a task that needs an order key that one of those waiters holds.
        """
        seen: set[bytes] = set()
        remaining = list(reversed(ids))
        visits_max = VISITS_MAX + len(ids) - 1  # Each additional ID gets one more visit.
        while remaining and len(seen) < visits_max:
            current = remaining.pop()
            item = _read_unfinished(self._txn, current)
            if item is None or current in seen:
                continue
            seen.add(current)
            if current in self.waiters:
                return stored_text.ALREADY_WAITING(id=current.hex())
            if isinstance(item, Group):
                remaining += [row.id for row in group.read_members(self._txn, current, b"", VISITS_MAX)]
                continue
            if item.state is State.WAITING:
                remaining += [parent for parent, _ in dependency_edges.unresolved_edges(self._txn, item)]
            if item.flags & t.HAS_UNIQUE and item.is_awaiting_predecessor:
                remaining += stopping_holders.find_cleaning(self._txn, item.unique_hash, VISITS_MAX)
            if item.limits is None or not key_limits.has_order_key(item):
                continue
            if (holder := self.order_key_holders.get(item.limits.order)) is not None:
                return self._order_key_held(current, holder)
            # The key's holder is not one of the waiters, but the task waits for it, so the search continues there.
            if (other_holder := key_limits.find_order_holder(self._txn, item.limits.order)) is not None:
                remaining.append(other_holder)
        return self._find_order_key_deadlock(set(ids))

    def _find_order_key_deadlock(self, ids: set[bytes]) -> stored_text.Message | None:
        """Describe a deadlock on an order key, or return None if none is found.

        Tasks with the same order key run one at a time. There is a deadlock if one of ``ids``, or a member of one of
        these groups, is queued behind a key holder that would be waiting for it. Only the last tasks queued for each
        key are checked.
        """
        for order_key_id, holder in self.order_key_holders.items():
            prefix = keys.limit_order(order_key_id)
            for _, queued_id in self._txn.scan_back(Table.KEYS, prefix, keys.prefix_end(prefix), VISITS_MAX):
                if queued_id != holder and (queued_id in ids or self._is_member_of(queued_id, ids)):
                    return self._order_key_held(queued_id, holder)
        return None

    def _is_member_of(self, task: bytes, ids: set[bytes]) -> bool:
        """Return whether an unfinished task belongs to one of the groups ``ids``, directly or through nested groups."""
        item = _read_unfinished(self._txn, task)
        while item is not None and item.member is not None:
            if item.member.group in ids:
                return True
            item = group.read(self._txn, item.member.group)
        return False

    def find_holder(self, queue: int | None, key: str | None) -> bytes | None:
        """Return the waiter that holds this order key, which may be the detector's own task, or None."""
        return (
            None
            if queue is None or key is None
            else self.order_key_holders.get(key_limits.limit_id(key_limit_record.ORDER, queue, key))
        )

    def _order_key_held(self, id: bytes, holder: bytes) -> stored_text.Message:
        key = debounce.name_order_key(parse(self._txn.get(Table.SPECS, id) or b""))
        return stored_text.ORDER_KEY_HELD(id=id.hex(), key=repr(key), holder=holder.hex())


def _read_unfinished(txn: ReadTxn, id: bytes) -> Task | Group | None:
    item = t.read_task(txn, id) or group.read(txn, id)
    return None if item is None or item.state in FINAL_STATES else item
