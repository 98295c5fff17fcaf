"""Counts a queue's blocked tasks, with a number of reads that does not depend on the number of tasks or keys.

A pending task is *blocked* if it could not start now even with unlimited workers, because of a pause or a limit. Any
other pending task is *ready*. The READY table is only a first approximation: it ignores the queue's limits, and it has
one task of a subqueue whose limits may allow many. This module corrects for both, but examines only the first
SAMPLE_ROWS rows. If a queue has more, the tasks behind the other heads count as blocked.

A rate limit allows only a burst at any instant, however fast it refills. An open rate limit shows that workers are not
keeping up, so it counts as allowing as many tasks as are running. An autoscaler then grows until the limit closes.

Rejected alternative: exact counters, which would add work to every grant, and still could not follow a rate limit that
opens with time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from tq.model.enums import State
from tq.model.named_limits import LimitKind
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS, type_of
from tq.statemachine.blockers.find import check_queue
from tq.statemachine.limits import key_limit_record, queue_capacity
from tq.statemachine.limits.gated_lanes import GatedLane
from tq.statemachine.limits.gates import Gates
from tq.statemachine.limits.key_limit_record import KeyLimit
from tq.statemachine.limits.named_limit import NamedLimit
from tq.statemachine.queues import queue_settings
from tq.statemachine.queues.queue_settings import QueueSettings
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import KeyLimitIds
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SAMPLE_ROWS: Final = 32
SUBQUEUE_ROWS_MAX: Final = 1_000
"""How many rows of a queue's subqueues are counted. A longer one counts as at least as many tasks as are running."""


class Blocked(NamedTuple):
    """A queue's blocked tasks.

    Attributes:
        lines: Prefixes of READY keys. Each selects tasks that are claimable now or later, but have blocked tasks among
            or behind them.
        is_limited: Whether the queue's own counters do not determine the count, which can then change with time.
        ready_calls: The number of calls that would run the ready tasks.
    """

    tasks: int
    lines: list[bytes]
    is_limited: bool
    ready_calls: int = 0


class _Head(NamedTuple):
    ready_key: bytes
    limit_ids: KeyLimitIds


def count_blocked(txn: ReadTxn, queue: int, gates: Gates, batch_size: Callable[[int], int] | None = None) -> Blocked:
    """Count a queue's blocked tasks at the time of ``gates``. ``batch_size`` takes the number of a task type."""
    settings, now_ms = queue_settings.read(txn, queue), gates.now_ms
    queue_prefix, pending = keys.U32.pack(queue), _count_state(txn, queue, State.PENDING)
    capacity = check_queue(txn, queue, settings, now_ms)
    if not isinstance(capacity, int):
        return Blocked(pending, [queue_prefix], is_limited=True)
    running = _count_state(txn, queue, State.RUNNING)
    if settings.rate is not None:
        free_slots = queue_capacity.UNLIMITED if settings.concurrency is None else settings.concurrency - running
        capacity = min(max(capacity, running), free_slots)
    claimable = sum([keys.unpack_u64(count) for _key, count in scan(txn, Table.COUNTS, keys.ready_counts(queue))])
    gated = gates.lanes_in(queue)
    capacities = {lane.number: gates.capacity(lane) for lane in gated}
    claimable_by_lane = {
        lane.number: keys.unpack_u64(txn.get(Table.COUNTS, keys.count_ready(queue, lane.number))) for lane in gated
    }
    in_closed_lanes = sum([count for number, count in claimable_by_lane.items() if not capacities[number]])
    ready_by_lane: Counter[int] = Counter()
    lines: list[bytes] = []
    # Sampling is the expensive part, and keyed limits make no difference in a closed lane.
    if in_closed_lanes < claimable < pending:
        ready_by_lane, lines = _count_startable(txn, _sample_heads(txn, queue_prefix), settings, running, gates)
    ready = claimable + ready_by_lane.total()
    joined = 0  # The ready items that need no call of their own.
    if batch_size is not None:
        for key, value in scan(txn, Table.COUNTS, keys.ready_counts(queue)):
            (_prefix, _queue, number), count = keys.COUNT_READY.unpack(key), keys.unpack_u64(value)
            if count and not number & NEEDS_LIMITS:
                joined += count - _count_calls(count, batch_size(type_of(number)))
    taken: Counter[tuple[str, ...]] = Counter()  # Lanes with the same shared limits share their capacity.
    for lane in gated:
        in_lane = ready_by_lane[lane.number] + claimable_by_lane[lane.number]
        allowed = capacities[lane.number]
        if allowed:
            allowed = max(0, max(allowed, _running_at_rates(lane, gates)) - taken[lane.shared])
        taken[lane.shared] += min(allowed, in_lane)
        if batch_size is not None and in_lane:
            joined += max(0, min(allowed, in_lane) - _count_calls(in_lane, batch_size(type_of(lane.base))))
        if allowed < in_lane:
            ready -= in_lane - allowed
            lines.append(keys.READY_PAIR.pack(queue, lane.number))
    ready = min(ready, pending)
    calls = max(1, ready - joined)
    if capacity < ready:
        ready, lines = capacity, [queue_prefix]
    is_limited = claimable < pending or capacity < queue_capacity.UNLIMITED or bool(gated)
    return Blocked(pending - ready, lines, is_limited, min(ready, calls))


def _count_calls(items: int, batch_size: int) -> int:
    return -(-items // batch_size)


def _running_at_rates(lane: GatedLane, gates: Gates) -> int:
    """Return how many tasks a lane's open shared limits count as allowing."""
    limits = map(gates.limit, lane.shared_ids)
    return min([_named_capacity(limit, limit.running, gates.now_ms) for limit in limits], default=0)


def _named_capacity(limit: NamedLimit, running: int, now_ms: int) -> int:
    capacity = limit.capacity(now_ms)
    is_rate = limit.value is not None and limit.value.kind is LimitKind.RATE
    return max(capacity, running) if capacity and is_rate else capacity


def _count_state(txn: ReadTxn, queue: int, state: State) -> int:
    return sum([keys.unpack_u64(txn.get(Table.COUNTS, keys.count_state(queue, state, band))) for band in range(3)])


def _sample_heads(txn: ReadTxn, prefix: bytes) -> list[_Head]:
    rows = txn.scan(Table.READY, prefix, keys.prefix_end(prefix), SAMPLE_ROWS)
    headers = txn.get_many(Table.TASKS, [id for _key, id in rows])
    tasks = [(key, t.unpack(id, headers[id])) for key, id in rows]
    return [_Head(key, task.limits) for key, task in tasks if task.limits is not None and task.limits.counted_ids]


def _count_startable(
    txn: ReadTxn, heads: list[_Head], settings: QueueSettings, running: int, gates: Gates
) -> tuple[Counter[int], list[bytes]]:
    """Apply the keyed limits of these claimable heads.

    Returns how many more tasks than the heads may start in each lane, and the heads with blocked tasks behind them.
    """
    head_counts = Counter([id for head in heads for id in head.limit_ids.counted_ids])
    named_ids = {id for head in heads for id in head.limit_ids.named}
    named, now_ms = {id: gates.limit(id) for id in named_ids}, gates.now_ms
    limits = {id: key_limit_record.read_limit(txn, id, settings) for id in head_counts if id not in named}
    running_per_rate = running // max(1, sum([limit.is_rate for limit in limits.values()]))
    capacity = {id: _key_capacity(limit, running_per_rate, now_ms) for id, limit in limits.items()}
    capacity |= {id: _named_capacity(limit, limit.running, now_ms) for id, limit in named.items()}
    extra: Counter[int] = Counter()
    lane_of_limit: dict[bytes, int] = {}
    lines, row_budget = [], SUBQUEUE_ROWS_MAX
    for ready_key, limit_ids in heads:
        allowed = min([capacity[id] for id in limit_ids.counted_ids])
        subqueue = keys.subqueue(limit_ids.subqueue, ready_key[keys.READY_KEY_LANE_AND_PRIORITY])
        # Every subqueue gets a few rows, so that a short one is counted exactly even after a long one.
        rows_max = min(allowed + 1, max(row_budget, SAMPLE_ROWS))
        length = len(txn.scan(Table.KEYS, subqueue, keys.prefix_end(subqueue), rows_max))
        row_budget -= length
        count = min(allowed, max(length, running) if length == rows_max else length)
        if length > allowed:
            lines.append(ready_key)
        _queue, lane = keys.READY_PAIR.unpack_from(ready_key)
        extra[lane] += count - 1
        for id in limit_ids.counted_ids:
            capacity[id] -= count
            lane_of_limit[id] = lane
    # An open limit keeps only a few of its heads in READY.
    for id, lane in lane_of_limit.items():
        head_count = named[id].head_count if id in named else limits[id].head_count
        extra[lane] += min(capacity[id], head_count - head_counts[id])
    return extra, lines


def _key_capacity(limit: KeyLimit, running: int, now_ms: int) -> int:
    if not limit.is_open(now_ms):
        return 0
    if not limit.is_rate:
        return limit.effective_concurrency - limit.running
    rate = limit.effective_rate
    return queue_capacity.UNLIMITED if rate is None else max(rate.available(limit.moment_ns, now_ms), running)
