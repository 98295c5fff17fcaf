"""How many tasks of a queue may start now: its settings ``concurrency`` and ``rate``.

Theory. A queue that lets nothing start is to a claim as a paused one: its tasks stay in READY, none is looked at, and a
claim costs the same however many wait. How many run is counted anyway, with each change of a task's state (COUNTS), so
no slot can be lost. A rate is one moment a queue (``tq/model/rates.py``); each grant moves it on, a task that is given
back takes it back.

Whoever waits is woken when a queue lets more start than before the entry: something ended, was given back or set. By
time alone that happens at a timer (QUEUE_LIMIT), which is there only while a rate holds up tasks. So nobody asks in
vain, and no entry is written while a limit holds.

| key in KEYS   | value                                                                    |
|---------------|--------------------------------------------------------------------------|
| rate of queue | moment u64, ns; time of its timer u64, ms, 0: none                       |
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

from tq.model.enums import State
from tq.model.rates import Rate
from tq.statemachine.commands import Timer
from tq.statemachine.queues.counts import TaskCounts
from tq.statemachine.queues.queue_settings import QueueSettings, QueueSettingsIndex
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

if TYPE_CHECKING:
    from tq.statemachine.apply_context import ApplyContext

UNLIMITED: Final = 1 << 62
"""Nothing holds up its tasks."""
_ROW: Final = struct.Struct(">QQ")


class QueueLimits:
    def __init__(self, txn: ReadTxn, rules: QueueSettingsIndex, counts: TaskCounts) -> None:
        self._txn = txn
        self._queue_settings = rules
        self._counts = counts

    def capacity(self, queue: int, now_ms: int) -> int:
        """How many tasks of the queue may start."""
        if queue in self._queue_settings.paused:
            return 0
        settings = self._queue_settings.limited.get(queue)
        if settings is None:
            return UNLIMITED
        free = UNLIMITED
        if settings.concurrency is not None:
            running = sum([self._counts.value(key) for key in running_keys(queue)])
            free = max(0, settings.concurrency - running)
        if settings.rate is not None:
            free = min(free, settings.rate.available(read_moment_ns(self._txn, queue), now_ms))
        return free


def running_keys(queue: int) -> list[bytes]:
    """In COUNTS."""
    return [keys.count_state(queue, State.RUNNING, band) for band in range(3)]


def read_moment_ns(txn: ReadTxn, queue: int) -> int:
    return _read_rate_state(txn, queue)[0]


# ---- as tasks come and go -------------------------------------------------------------------------------


def limit_prefetch(entry: ApplyContext, lines: list[Pair], slots: int) -> list[Pair]:
    """Behind the free slots of a worker, what stands before the first task of a queue with
    a limit: that one must not wait there."""
    for place, (key, _) in enumerate(lines[slots:], slots):
        if keys.U32.unpack_from(key)[0] in entry.queue_settings.limited:
            return lines[:place]
    return lines


def record_grants(entry: ApplyContext, lines: list[Pair]) -> None:
    """These rows of READY were granted."""
    by_queue: dict[int, int] = {}
    for key, _ in lines:
        queue = keys.U32.unpack_from(key)[0]
        by_queue[queue] = by_queue.get(queue, 0) + 1
    for queue, count in by_queue.items():
        _consume_rate(entry, queue, count)


def refund_rate(entry: ApplyContext, queue: int) -> None:
    """A task was, before it did anything."""
    _consume_rate(entry, queue, -1)


def wake_claims(entry: ApplyContext) -> None:
    """At the end of an entry: whoever waits for a queue that may let more start than it did is woken. Looks only at
    queues whose tasks have moved, or whose limits were set. Sorted: the order in memory is that of a node's life."""
    limited = entry.queue_settings.limited
    for queue in sorted(
        entry.changed_limit_queues.union(filter(limited.__contains__, entry.counts.queues_changed_in_entry()))
    ):
        types = entry.ready_index.types_by_queue.get(queue)
        if not types:
            continue
        free = entry.queue_limits.capacity(queue, entry.time_ms)
        if free and (queue in entry.changed_limit_queues or sum(map(entry.counts.delta, running_keys(queue))) < 0):
            for type_ in sorted(types):
                entry.newly_ready[queue, type_] = entry.ready_index.counts_by_lane[queue, type_]
        settings = limited.get(queue)
        if not free and settings is not None and settings.rate is not None:
            _set_rate_timer(entry, queue, settings)


def count_claimable(entry: ApplyContext) -> dict[tuple[int, int], int]:
    """What of the tasks that became ready in the entry can be claimed."""
    rules = entry.queue_settings
    if not rules.paused and not rules.limited:
        return entry.newly_ready
    free = {queue: entry.queue_limits.capacity(queue, entry.time_ms) for queue, _ in entry.newly_ready}
    return {pair: min(n, free[pair[0]]) for pair, n in entry.newly_ready.items() if free[pair[0]]}


def on_timer(entry: ApplyContext, id: bytes) -> None:
    """Time has come for a queue; what follows from it is told at the end of the entry."""
    queue = keys.U32.unpack_from(id)[0]
    entry.changed_limit_queues.add(queue)
    moment, at_ms = _read_rate_state(entry.txn, queue)
    entry.txn.delete(Table.TIMERS, keys.timer(Timer.QUEUE_LIMIT, at_ms, id))
    entry.txn.put(Table.KEYS, keys.queue_rate(queue), _ROW.pack(moment, 0))


def set_rate(entry: ApplyContext, queue: int, rate: Rate | None) -> None:
    """It has another one. The timer is set anew at the end of the entry."""
    moment, at_ms = _read_rate_state(entry.txn, queue)
    if at_ms:
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.QUEUE_LIMIT, at_ms, _timer_id(queue)))
    if rate is None:
        entry.txn.delete(Table.KEYS, keys.queue_rate(queue))
    elif moment or at_ms:
        entry.txn.put(Table.KEYS, keys.queue_rate(queue), _ROW.pack(rate.adopt(moment, entry.time_ms), 0))


# ---- inside ---------------------------------------------------------------------------------------------


def _read_rate_state(txn: ReadTxn, queue: int) -> tuple[int, int]:
    raw = txn.get(Table.KEYS, keys.queue_rate(queue))
    return (0, 0) if raw is None else _ROW.unpack(raw)


def _timer_id(queue: int) -> bytes:
    return keys.U32.pack(queue).ljust(16, b"\0")


def _consume_rate(entry: ApplyContext, queue: int, count: int) -> None:
    settings = entry.queue_settings.limited.get(queue)
    if settings is None or settings.rate is None:
        return
    moment, at_ms = _read_rate_state(entry.txn, queue)
    moment = settings.rate.consume(moment, entry.time_ms, count)
    entry.txn.put(Table.KEYS, keys.queue_rate(queue), _ROW.pack(moment, at_ms))


def _set_rate_timer(entry: ApplyContext, queue: int, settings: QueueSettings) -> None:
    """A timer for when the rate lets the next one start, unless there is one, or it
    is not the rate that holds them up."""
    assert settings.rate is not None
    moment, at_ms = _read_rate_state(entry.txn, queue)
    if not at_ms and not settings.rate.available(moment, entry.time_ms):
        at_ms = settings.rate.next_start_ms(moment)
        entry.txn.put(Table.TIMERS, keys.timer(Timer.QUEUE_LIMIT, at_ms, _timer_id(queue)), b"")
        entry.txn.put(Table.KEYS, keys.queue_rate(queue), _ROW.pack(moment, at_ms))
