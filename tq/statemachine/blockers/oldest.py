"""Finds the blocked task of a queue that has waited longest, by reading a few keys at a time.

No index orders pending tasks by age, because it would cost every submission and grant a row. The first waiting task of
each key is that key's candidate. A search continues where the previous one stopped, and remembers its best candidate
for as long as that task keeps waiting. The result is exact if one search covers all keys. Otherwise it is a lower
bound, which finds a starving key within one pass over the keys.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tq.model.enums import State
from tq.statemachine.limits import key_limits
from tq.statemachine.limits.definitions import NAMED_MARK
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_HEADS_AT_NAMED_LIMITS: Final = keys.limit_head(bytes([NAMED_MARK]))


class Waiting(NamedTuple):
    """A task, and the time since which it has been pending."""

    since_ms: int
    id: bytes


class OldestBlocked:
    """The search in one queue."""

    def __init__(self, queue: int) -> None:
        self._queue_prefix = keys.U32.pack(queue)
        self._cursors: dict[bytes, bytes] = {}  # Where to continue, for each prefix whose pass is incomplete.
        self._best_id: bytes | None = None

    def search(self, txn: ReadTxn, lines: list[bytes], keys_max: int) -> Waiting | None:
        """Examine up to ``keys_max`` more keys of each kind, and return the oldest blocked task that is known.

        ``lines`` is ``Blocked.lines``. Their first tasks are candidates too, so that the result does not vanish
        whenever a limit opens for a moment.
        """
        ids = [
            *self._next_heads(txn, keys.limit_head(self._queue_prefix), keys_max),
            *self._next_heads(txn, _HEADS_AT_NAMED_LIMITS, keys_max),
            *self._next_in_order(txn, keys_max),
        ]
        if self._best_id is not None:
            ids.append(self._best_id)
        headers = txn.get_many(Table.TASKS, ids)
        best = min([Waiting(t.due_ms_of(raw), id) for id, raw in headers.items() if _is_blocked(raw)], default=None)
        self._best_id = None if best is None else best.id
        first_tasks = txn.get_many(Table.TASKS, [id for line in lines for id in _first_tasks(txn, line, keys_max)])
        candidates = [Waiting(t.due_ms_of(raw), id) for id, raw in first_tasks.items()]
        return min(candidates if best is None else [best, *candidates], default=None)

    def _next_heads(self, txn: ReadTxn, prefix: bytes, keys_max: int) -> list[bytes]:
        """Return this queue's blocked heads among the next rows. Named limits also list the heads of other queues."""
        rows = txn.scan(Table.KEYS, self._cursors.pop(prefix, prefix), keys.prefix_end(prefix), keys_max + 1)
        if len(rows) > keys_max:
            self._cursors[prefix], _value = rows.pop()
        return [
            value[keys.HEAD_VALUE_ID]
            for key, value in rows
            if not value[keys.HEAD_VALUE_MARK] and key[keys.WAITING_LANE].startswith(self._queue_prefix)
        ]

    def _next_in_order(self, txn: ReadTxn, keys_max: int) -> list[bytes]:
        """Return the second task of each of the next order keys. The first one holds the key."""
        prefix = keys.limit_order(self._queue_prefix)
        start, stop = self._cursors.pop(prefix, prefix), keys.prefix_end(prefix)
        ids: list[bytes] = []
        for _ in range(keys_max):
            rows = txn.scan(Table.KEYS, start, stop, 2)
            if not rows:
                return ids
            order_key = rows[0][0][keys.LIMIT_ORDER_PREFIX]
            ids += [id for key, id in rows[1:] if key.startswith(order_key)]
            start = keys.prefix_end(order_key) or b""
        if txn.scan(Table.KEYS, start, stop, 1):
            self._cursors[prefix] = start
        return ids


def _is_blocked(header: bytes) -> bool:
    return t.state_of(header) is State.PENDING and t.state_value_of(header) != key_limits.READY


def _first_tasks(txn: ReadTxn, prefix: bytes, max_count: int) -> list[bytes]:
    """Return the first READY task of each lane and priority under a prefix."""
    start, stop = prefix, keys.prefix_end(prefix) or b""
    ids: list[bytes] = []
    while len(ids) < max_count and start < stop and (row := txn.first(Table.READY, start, stop)) is not None:
        key, id = row
        ids.append(id)
        start = keys.prefix_end(key[keys.READY_KEY_LANE_AND_PRIORITY]) or stop
    return ids
