"""Estimates how many of the tasks behind a queue's claimable heads their keyed limits allow.

Subqueues have no counters, so only some heads are examined, and only the beginning of a long subqueue. The tasks that
remain unseen are divided between the almost unused keys and the blocked ones, according to what was seen of each.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from tq.statemachine.blockers.allowances import Allowances
from tq.statemachine.blockers.oldest import HEADS_AT_NAMED_LIMITS, select_blocked_heads
from tq.statemachine.limits import key_limit_record
from tq.statemachine.limits.gates import Gates
from tq.statemachine.limits.queue_capacity import UNLIMITED
from tq.statemachine.queues import queue_settings
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import KeyLimitIds
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SAMPLE_ROWS: Final = 32
SAMPLE_LANES: Final = 8
SUBQUEUE_ROWS_MAX: Final = 1_000
"""How many rows of a queue's subqueues are counted. A longer one counts as at least as many tasks as are running."""


class _Head(NamedTuple):
    ready_key: bytes
    limit_ids: KeyLimitIds

    @property
    def lane(self) -> int:
        return int(keys.READY_PAIR.unpack_from(self.ready_key)[1])

    @property
    def subqueue(self) -> bytes:
        return keys.subqueue(self.limit_ids.subqueue, self.ready_key[keys.READY_KEY_LANE_AND_PRIORITY])


class _Length(NamedTuple):
    """A number of tasks, which is only a lower bound if ``is_more`` is true."""

    tasks: int
    is_more: bool


def count_startable(
    txn: ReadTxn, queue: int, claimable: Mapping[int, int], pending: int, gates: Gates, allowances: Allowances
) -> tuple[Counter[int], list[bytes]]:
    """Apply the keyed limits of a queue's claimable heads. ``claimable`` counts the READY rows of each lane.

    Returns how many more tasks than the heads may start in each lane, and the heads with blocked tasks behind them.
    """
    rows = _sample_ready(txn, queue, claimable)
    heads = _read_heads(txn, rows)
    head_counts = Counter([id for head in heads for id in head.limit_ids.counted_ids])
    named = {id: gates.limit(id) for head in heads for id in head.limit_ids.named}
    settings = queue_settings.read(txn, queue)
    limits = {id: key_limit_record.read_limit(txn, id, settings) for id in head_counts if id not in named}
    rate_keys = sum([limit.is_rate for limit in limits.values()])
    capacity = {id: allowances.of_key(limit, rate_keys) for id, limit in limits.items()}
    capacity |= {id: allowances.of_named(limit) for id, limit in named.items()}
    unused_ids = {id for id, allowed in capacity.items() if allowed == UNLIMITED}
    extra: Counter[int] = Counter()
    lane_of_limit: dict[bytes, int] = {}
    unused: dict[_Head, _Length] = {}
    limited: dict[_Head, int] = {}  # The heads with blocked tasks behind them, and how many tasks each may start.
    row_budget = SUBQUEUE_ROWS_MAX
    for head in heads:
        ids = head.limit_ids.counted_ids
        allowed = min([capacity[id] for id in ids])
        # Every subqueue gets a few rows, so that a short one is counted exactly even after a long one.
        length = _measure(txn, head.subqueue, min(allowed + 1, max(row_budget, SAMPLE_ROWS)))
        row_budget -= length.tasks
        count = min(allowed, max(length.tasks, allowances.running) if length.is_more else length.tasks)
        if unused_ids.issuperset(ids):
            unused[head], count = length, length.tasks
        elif length.tasks > allowed:
            limited[head] = count
        extra[head.lane] += count - 1
        for id in ids:
            capacity[id] -= count
            lane_of_limit[id] = head.lane
    # An open limit keeps only a few of its heads in READY.
    for id, lane in lane_of_limit.items():
        head_count = named[id].head_count if id in named else limits[id].head_count
        extra[lane] += min(capacity[id], head_count - head_counts[id])
    total = sum(claimable.values())
    unseen = pending - total - extra.total()
    if unused and unseen > 0 and (len(rows) < total or any(length.is_more for length in unused.values())):
        extra.update(_divide_unseen(unseen, unused, total, len(rows), _measure_blocked(txn, queue, limited)))
    return extra, [head.ready_key for head in limited]


def _divide_unseen(
    unseen: int, unused: dict[_Head, _Length], claimable: int, sampled: int, blocked: _Length
) -> Counter[int]:
    """Return how many of the ``unseen`` tasks of each lane are behind almost unused keys."""
    long_heads = [head for head, length in unused.items() if length.is_more]
    seen = sum([length.tasks - 1 for length in unused.values()])
    extrapolated = seen * claimable // sampled
    ready = max(0, unseen - blocked.tasks)
    if blocked.is_more and long_heads:
        ready = ready * extrapolated // (extrapolated + blocked.tasks)
    elif blocked.is_more:
        ready = min(ready, extrapolated - seen)
    heads = long_heads or list(unused)
    by_lane: Counter[int] = Counter()
    for n, head in enumerate(heads):
        by_lane[head.lane] += (ready + n) // len(heads)
    return by_lane


def _measure_blocked(txn: ReadTxn, queue: int, limited: dict[_Head, int]) -> _Length:
    """Count the queue's tasks that are behind order keys, closed keys, or the allowed tasks of ``limited`` heads."""
    prefix = keys.U32.pack(queue)
    in_order, *head_rows = scans = [
        txn.scan(Table.KEYS, start, keys.prefix_end(start), SUBQUEUE_ROWS_MAX)
        for start in (keys.limit_order(prefix), keys.limit_head(prefix), HEADS_AT_NAMED_LIMITS)
    ]
    closed = [row for rows in head_rows for row in select_blocked_heads(rows, prefix)]
    is_more = len(closed) > SAMPLE_ROWS or any(len(rows) == SUBQUEUE_ROWS_MAX for rows in scans)
    tasks = len(in_order) - len({key[keys.LIMIT_ORDER_PREFIX] for key, _id in in_order})
    row_budget = SUBQUEUE_ROWS_MAX
    for head, allowed in (dict.fromkeys(_read_heads(txn, closed[:SAMPLE_ROWS]), 0) | limited).items():
        length = _measure(txn, head.subqueue, max(row_budget, SAMPLE_ROWS))
        row_budget -= length.tasks
        tasks, is_more = tasks + max(0, length.tasks - allowed), is_more or length.is_more
    return _Length(tasks, is_more)


def _measure(txn: ReadTxn, subqueue: bytes, rows_max: int) -> _Length:
    length = len(txn.scan(Table.KEYS, subqueue, keys.prefix_end(subqueue), rows_max))
    return _Length(length, is_more=length == rows_max)


def _sample_ready(txn: ReadTxn, queue: int, claimable: Mapping[int, int]) -> list[tuple[bytes, bytes]]:
    """Return the first READY rows of some lanes, so that one long lane does not hide the others."""
    prefixes = [keys.U32.pack(queue)]
    if sum(claimable.values()) > SAMPLE_ROWS:
        prefixes = [keys.READY_PAIR.pack(queue, lane) for lane in list(claimable)[:SAMPLE_LANES]]
    return [row for start in prefixes for row in txn.scan(Table.READY, start, keys.prefix_end(start), SAMPLE_ROWS)]


def _read_heads(txn: ReadTxn, rows: list[tuple[bytes, bytes]]) -> list[_Head]:
    """Return those of these ``(READY key, task ID)`` rows that have keyed limits."""
    headers = txn.get_many(Table.TASKS, [id for _key, id in rows])
    tasks = [(key, t.unpack(id, headers[id])) for key, id in rows]
    return [_Head(key, task.limits) for key, task in tasks if task.limits is not None and task.limits.counted_ids]
