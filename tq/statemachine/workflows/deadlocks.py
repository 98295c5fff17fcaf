"""Whether a task would wait for itself, if it waited for another one.

Dependencies alone form no circle: a new task depends on what was there. But a handler leaves its task to others while
it runs (``delegation.py``), when some of them may depend on it already; and it keeps its order key meanwhile, for which
they may wait. The same holds for a function that waits (``statemachine/durable/suspend.py``). So it is looked who waits
for it, and then whether it would wait for one of these, or for one that needs a turn of theirs.

All looks are short. What a handler returns is the last thing that was submitted, so what is wrong with it is near; and
to look at all of a large group would cost each entry too much. Who needs a turn in one is found in line for that.
"""

from __future__ import annotations

from typing import Final

from tq.model.enums import FINAL_STATES, State
from tq.model.task_spec import parse
from tq.statemachine import stored_text
from tq.statemachine.limits import key_limits
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import dependency_edges, group
from tq.statemachine.workflows.group import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

VISITS_MAX: Final = 100


class DeadlockDetector:
    """Those that wait for a task or group, itself included. turns: of each order key
    that they have, by the id of its limit, who has it."""

    def __init__(self, txn: ReadTxn, id: bytes) -> None:
        self._txn = txn
        self.waiters: set[bytes] = set()
        self.order_key_holders: dict[bytes, bytes] = {}
        left = [id]
        while left and len(self.waiters) < VISITS_MAX:
            here = left.pop()
            item = _read_unfinished(txn, here)
            if item is None or here in self.waiters:
                continue
            self.waiters.add(here)
            if isinstance(item, Task) and item.limits is not None and item.limits.is_in_order_queue:
                self.order_key_holders[item.limits.order] = here
            if item.member is not None:
                left.append(item.member.group)
            left += [child.id for child in dependency_edges.iter_children(txn, here, VISITS_MAX)]

    def find_deadlock(self, *ids: bytes) -> str | None:
        """Why none of them would ever end if it waited for these, too."""
        seen: set[bytes] = set()
        left = list(reversed(ids))
        while left and len(seen) < VISITS_MAX + len(ids) - 1:
            here = left.pop()
            item = _read_unfinished(self._txn, here)
            if item is None or here in seen:
                continue
            seen.add(here)
            if here in self.waiters:
                return stored_text.ALREADY_WAITING.format(id=here.hex())
            if isinstance(item, Group):
                left += [row.id for row in group.read_members(self._txn, here, b"", VISITS_MAX)]
                continue
            if item.state is State.WAITING:
                left += [parent for parent, _ in dependency_edges.unresolved_edges(self._txn, item)]
            key = parse(self._txn.get(Table.SPECS, here) or b"").order_key if item.flags & t.LIMITED else None
            holder = None if key is None else self.find_holder(item.queue, key)
            if holder is not None:
                return _order_key_held(here, key, holder)
            if key is not None and item.limits is not None:  # it waits for who has the turn, too
                first = key_limits.find_order_holder(self._txn, item.limits.order)
                left += [] if first is None else [first]
        return self._find_order_key_deadlock(set(ids))

    def _find_order_key_deadlock(self, ids: set[bytes]) -> str | None:
        """By one of them, or a member of a group, where these are too many to be looked at: it stands in line for that
        turn, among the last."""
        for limit, holder in self.order_key_holders.items():
            line = keys.limit_order(limit)
            for _, other in self._txn.scan_back(Table.KEYS, line, keys.prefix_end(line), VISITS_MAX):
                if other != holder and (other in ids or self._is_member_of(other, ids)):
                    key = parse(self._txn.get(Table.SPECS, other) or b"").order_key
                    return _order_key_held(other, key, holder)
        return None

    def _is_member_of(self, task: bytes, ids: set[bytes]) -> bool:
        item = _read_unfinished(self._txn, task)
        while item is not None and item.member is not None:
            if item.member.group in ids:
                return True
            item = group.read(self._txn, item.member.group)
        return False

    def find_holder(self, queue: int | None, key: str | None) -> bytes | None:
        """Who of them has this order key."""
        return (
            None
            if queue is None or key is None
            else self.order_key_holders.get(key_limits.limit_id(key_limits.ORDER, queue, key))
        )


def _order_key_held(id: bytes, key: str | None, holder: bytes) -> str:
    return stored_text.ORDER_KEY_HELD.format(id=id.hex(), key=repr(key), holder=holder.hex())


def _read_unfinished(txn: ReadTxn, id: bytes) -> Task | Group | None:
    raw = txn.get(Table.TASKS, id)
    item = group.read(txn, id) if raw is None else t.unpack(id, raw)
    return None if item is None or item.state in FINAL_STATES else item
