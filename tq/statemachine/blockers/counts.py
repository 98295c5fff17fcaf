"""Counts a queue's blocked tasks, with a number of reads that does not depend on the number of tasks or keys.

A pending task is *blocked* if a pause or a limit, rather than a lack of workers, keeps it from starting.
``allowances.py`` has the rule. Any other pending task is *ready*. The READY table is only a first approximation: it
ignores the queue's limits and shared limits, and it has one task of a subqueue whose limits may allow many.

Rejected alternative: exact counters, which would add work to every grant, and still could not follow a rate limit that
opens with time.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from tq.model.enums import State
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS, type_of
from tq.statemachine.blockers.allowances import Allowances
from tq.statemachine.blockers.find import check_queue
from tq.statemachine.blockers.oldest import HEADS_AT_NAMED_LIMITS, select_blocked_heads
from tq.statemachine.limits import key_limit_record, queue_capacity
from tq.statemachine.limits.gates import Gates
from tq.statemachine.limits.queue_capacity import UNLIMITED
from tq.statemachine.queues import queue_settings
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import KeyLimitIds
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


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


def count_blocked(
    txn: ReadTxn, queue: int, gates: Gates, batch_size: Callable[[int], int] | None = None, peak_running: int = 0
) -> Blocked:
    """Count a queue's blocked tasks at the time of ``gates``.

    ``batch_size`` takes the number of a task type. ``peak_running`` is as in ``Allowances``.
    """
    settings, now_ms = queue_settings.read(txn, queue), gates.now_ms
    queue_prefix, pending = keys.U32.pack(queue), _count_state(txn, queue, State.PENDING)
    if not isinstance(check_queue(txn, queue, settings, now_ms), int):
        return Blocked(pending, [queue_prefix], is_limited=True)
    allowances = Allowances(txn, queue, now_ms, peak_running)
    capacity = min(allowances.of_queue_slots(settings.concurrency), allowances.of_queue_rate(settings.rate))
    claimable_by_lane: Counter[int] = Counter()
    for key, value in scan(txn, Table.COUNTS, keys.ready_counts(queue)):
        claimable_by_lane[keys.COUNT_READY.unpack(key)[2]] = keys.unpack_u64(value)
    claimable, gated = claimable_by_lane.total(), gates.lanes_in(queue)
    open_lanes = {lane.number for lane in gated if gates.is_open(lane)}
    in_closed_lanes = sum([claimable_by_lane[lane.number] for lane in gated if lane.number not in open_lanes])
    ready_by_lane: Counter[int] = Counter()
    lines: list[bytes] = []
    # Sampling is the expensive part, and keyed limits make no difference in a closed lane.
    if in_closed_lanes < claimable < pending:
        ready_by_lane, lines = count_startable(txn, queue, claimable_by_lane, pending, gates, allowances)
    ready = claimable + ready_by_lane.total()
    joined = 0  # The ready items that need no call of their own.
    if batch_size is not None:
        for number, count in claimable_by_lane.items():
            if count and not number & NEEDS_LIMITS:
                joined += count - _count_calls(count, batch_size(type_of(number)))
    taken: Counter[tuple[str, ...]] = Counter()  # Lanes with the same shared limits share their capacity.
    for lane in gated:
        in_lane = ready_by_lane[lane.number] + claimable_by_lane[lane.number]
        allowed = 0
        if lane.number in open_lanes:
            shared = [allowances.of_named(gates.limit(id)) for id in lane.shared_ids]
            allowed = max(0, min(shared, default=queue_capacity.UNLIMITED) - taken[lane.shared])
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
    is_limited = claimable < pending or settings.concurrency is not None or settings.rate is not None or bool(gated)
    return Blocked(pending - ready, lines, is_limited, min(ready, calls))


def _count_calls(items: int, batch_size: int) -> int:
    return -(-items // batch_size)


def _count_state(txn: ReadTxn, queue: int, state: State) -> int:
    return sum([keys.unpack_u64(txn.get(Table.COUNTS, keys.count_state(queue, state, band))) for band in range(3)])


# ---- Subqueues ----
# Estimates how many of the tasks behind a queue's claimable heads their keyed limits allow.
#
# Subqueues have no counters, so only some heads are examined, and only the beginning of a long subqueue. The tasks that
# remain unseen are divided between the almost unused keys and the blocked ones, according to what was seen of each.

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
