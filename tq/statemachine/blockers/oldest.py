"""Finds the blocked task of a queue that has waited longest, by reading a few keys at a time.

No index orders pending tasks by age, because it would cost every submission and grant a row. The first waiting task of
each key is that key's candidate. A search continues where the previous one stopped, and remembers its best candidate
for as long as that task keeps waiting. The result is exact if one search covers all keys. Otherwise it is a lower
bound, which finds a starving key within one pass over the keys.
"""

from itertools import islice
from typing import Final, NamedTuple

from tq.model.enums import State
from tq.model.named_limits import LimitKind
from tq.statemachine.limits import key_limits
from tq.statemachine.limits.definitions import NAMED_MARK
from tq.statemachine.limits.gates import Gates
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

HEADS_AT_NAMED_LIMITS: Final = keys.limit_head(bytes([NAMED_MARK]))


class Waiting(NamedTuple):
    """A task, and the time since which it has been pending."""

    since_ms: int
    id: bytes


class Oldest(NamedTuple):
    """The result of a search. A blocked task is *stalled* unless its key has used up a quota, which is normal."""

    blocked: Waiting | None
    stalled: Waiting | None


class OldestBlocked:
    """The search in one queue."""

    def __init__(self, queue: int) -> None:
        self._queue_prefix = keys.U32.pack(queue)
        self._cursors: dict[bytes, bytes] = {}  # Where to continue, for each prefix whose pass is incomplete.
        self._best_ids: list[bytes] = []

    def search(self, txn: ReadTxn, gates: Gates, lines: list[bytes], keys_max: int) -> Oldest:
        """Examine up to ``keys_max`` more keys of each kind, and return the oldest blocked tasks that are known.

        ``lines`` is ``Blocked.lines``. Their first tasks are candidates too, so that the result does not vanish
        whenever a limit opens for a moment.
        """
        ids = [
            *self._next_heads(txn, keys.limit_head(self._queue_prefix), keys_max),
            *self._next_heads(txn, HEADS_AT_NAMED_LIMITS, keys_max),
            *self._next_in_order(txn, keys_max),
        ]
        headers = txn.get_many(Table.TASKS, ids + self._best_ids)
        blocked = sorted([Waiting(t.due_ms_of(raw), id) for id, raw in headers.items() if _is_blocked(raw)])
        stalled = list(islice((task for task in blocked if not _is_at_quota(gates, task.id, headers[task.id])), 1))
        self._best_ids = [task.id for task in blocked[:1] + stalled]
        first_tasks = txn.get_many(Table.TASKS, [id for line in lines for id in _first_tasks(txn, line, keys_max)])
        candidates = [Waiting(t.due_ms_of(raw), id) for id, raw in first_tasks.items()]
        return Oldest(min(blocked[:1] + candidates, default=None), min(stalled + candidates, default=None))

    def _next_heads(self, txn: ReadTxn, prefix: bytes, keys_max: int) -> list[bytes]:
        """Return this queue's blocked heads among the next rows. Named limits also list the heads of other queues."""
        rows = txn.scan(Table.KEYS, self._cursors.pop(prefix, prefix), keys.prefix_end(prefix), keys_max + 1)
        if len(rows) > keys_max:
            self._cursors[prefix], _value = rows.pop()
        return [id for _ready_key, id in select_blocked_heads(rows, self._queue_prefix)]

    def _next_in_order(self, txn: ReadTxn, keys_max: int) -> list[bytes]:
        """Return the first two tasks of each of the next order keys. The first one is blocked only by an overrun."""
        prefix = keys.limit_order(self._queue_prefix)
        start, stop = self._cursors.pop(prefix, prefix), keys.prefix_end(prefix)
        ids: list[bytes] = []
        for _ in range(keys_max):
            rows = txn.scan(Table.KEYS, start, stop, 2)
            if not rows:
                return ids
            order_key = rows[0][0][keys.LIMIT_ORDER_PREFIX]
            ids += [id for key, id in rows if key.startswith(order_key)]
            start = keys.prefix_end(order_key) or b""
        if txn.scan(Table.KEYS, start, stop, 1):
            self._cursors[prefix] = start
        return ids


def select_blocked_heads(rows: list[tuple[bytes, bytes]], queue_prefix: bytes) -> list[tuple[bytes, bytes]]:
    """Return ``(READY key, task ID)`` for each of these heads that belongs to the queue and is not claimable."""
    return [
        (key[-keys.READY.size :], value[keys.HEAD_VALUE_ID])
        for key, value in rows
        if not value[keys.HEAD_VALUE_MARK] and key[keys.WAITING_LANE].startswith(queue_prefix)
    ]


def _is_blocked(header: bytes) -> bool:
    return t.state_of(header) is State.PENDING and t.state_value_of(header) != key_limits.READY


def _is_at_quota(gates: Gates, id: bytes, header: bytes) -> bool:
    limit_ids = t.unpack(id, header).limits
    return limit_ids is not None and any(
        limit.value is not None
        and limit.value.kind is LimitKind.QUOTA
        and limit.used(gates.now_ms) >= limit.value.units
        for limit in map(gates.limit, limit_ids.named)
    )


def _first_tasks(txn: ReadTxn, prefix: bytes, max_count: int) -> list[bytes]:
    """Return the first READY task of each lane and priority under a prefix."""
    start, stop = prefix, keys.prefix_end(prefix) or b""
    ids: list[bytes] = []
    while len(ids) < max_count and start < stop and (row := txn.first(Table.READY, start, stop)) is not None:
        key, id = row
        ids.append(id)
        start = keys.prefix_end(key[keys.READY_KEY_LANE_AND_PRIORITY]) or stop
    return ids
