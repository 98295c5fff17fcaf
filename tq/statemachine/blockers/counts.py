"""Counts a queue's blocked tasks, with a number of reads that does not depend on the number of tasks or keys.

A pending task is *blocked* if a pause or a limit, rather than a lack of workers, keeps it from starting.
``allowances.py`` has the rule. Any other pending task is *ready*. The READY table is only a first approximation: it
ignores the queue's limits and shared limits, and it has one task of a subqueue whose limits may allow many
(``subqueues.py``).

Rejected alternative: exact counters, which would add work to every grant, and still could not follow a rate limit that
opens with time.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from tq.model.enums import State
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS, type_of
from tq.statemachine.blockers.allowances import Allowances
from tq.statemachine.blockers.find import check_queue
from tq.statemachine.blockers.subqueues import count_startable
from tq.statemachine.limits import queue_capacity
from tq.statemachine.limits.gates import Gates
from tq.statemachine.queues import queue_settings
from tq.statemachine.table_scan import scan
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
