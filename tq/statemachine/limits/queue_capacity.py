"""Computes how many of a queue's tasks may start now. ``queue_limits.py`` keeps the state that this reads."""

import struct
from collections.abc import Callable
from typing import Final

from tq.model.enums import State
from tq.statemachine.blockers.kinds import QueueBlocker, QueuePaused, QueueRateReached, QueueSlotsFull
from tq.statemachine.limits.strict_rates import enforced_rate
from tq.statemachine.queues.counts import TaskCounts
from tq.statemachine.queues.queue_settings import QueueSettings, QueueSettingsIndex
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

UNLIMITED: Final = 1 << 62
"""The capacity of a queue without limits."""
RATE_ROW: Final = struct.Struct(">QQ")


class QueueLimits:
    """Computes each queue's remaining capacity from its settings, running count and rate limiter."""

    def __init__(self, txn: ReadTxn, queue_settings: QueueSettingsIndex, counts: TaskCounts) -> None:
        self._txn = txn
        self._queue_settings = queue_settings
        self._counts = counts

    def capacity(self, queue: int, now_ms: int) -> int:
        """Return how many of the queue's tasks may start now."""
        if queue in self._queue_settings.paused:
            return 0
        settings = self._queue_settings.limited.get(queue)
        if settings is None:
            return UNLIMITED
        capacity = check(self._txn, queue, settings, self._counts.value, now_ms)
        return capacity if isinstance(capacity, int) else 0


def check(
    txn: ReadTxn, queue: int, settings: QueueSettings, read_counter: Callable[[bytes], int], now_ms: int
) -> int | QueueBlocker:
    """Return how many of a queue's tasks may start now, or the blocker if none may."""
    if settings.pause is not None:
        return QueuePaused(settings.pause)
    capacity = UNLIMITED
    if settings.concurrency is not None:
        running = sum(map(read_counter, running_keys(queue)))
        capacity = settings.concurrency - running
        if capacity <= 0:
            return QueueSlotsFull(settings.concurrency, running)
    if settings.rate is not None:
        rate, limiter_state_ns = enforced_rate(txn, settings.rate), read_limiter_state_ns(txn, queue)
        capacity = min(capacity, rate.available(limiter_state_ns, now_ms))
        if not capacity:
            return QueueRateReached(rate, rate.next_start_ms(limiter_state_ns))
    return capacity


def running_keys(queue: int) -> list[bytes]:
    """Return the keys of the counters of a queue's overruns, and of its running tasks in each priority range."""
    return [keys.count_overruns(queue), *[keys.count_state(queue, State.RUNNING, band) for band in range(3)]]


def read_limiter_state_ns(txn: ReadTxn, queue: int) -> int:
    """Return the state of a queue's rate limiter: the time at which all earlier starts are paid off, or 0 if none."""
    return read_rate_state(txn, queue)[0]


def read_rate_state(txn: ReadTxn, queue: int) -> tuple[int, int]:
    """Return ``(limiter state, timer time)`` for a queue's rate limit. Either value is 0 if it is not set.

    The limiter state is one timestamp in nanoseconds, which each task start advances (see ``tq/model/rates.py``). The
    timer exists while the limit blocks tasks, and fires when the next task may start.
    """
    raw = txn.get(Table.KEYS, keys.queue_rate(queue))
    return (0, 0) if raw is None else RATE_ROW.unpack(raw)
