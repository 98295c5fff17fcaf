"""What this node counts of what happens, and remembers of it for a while."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import attrs

from tq.broker.core.context import NodeContext
from tq.broker.core.histogram import Histogram
from tq.broker.replica.replica import Replica
from tq.broker.stats.queue_summary import QueueSummaryCache
from tq.broker.stats.run_times import RunTimes
from tq.broker.stats.timeseries import TimeSeries
from tq.model.enums import EventKind
from tq.statemachine.results import GROUP_EVENTS, QUEUE_EVENTS, ApplyResult
from tq.statemachine.views import queries

REFRESH_INTERVAL_MS: Final = 10_000
PAGE_QUEUES: Final = 25
QUEUE_REMOVING_EVENTS: Final = frozenset({EventKind.PURGED, EventKind.QUEUE_SET, EventKind.QUEUE_RESUMED})
"""After which a queue may be gone."""

_EVENT_NAMES: Final = {int(kind): kind.name.lower() for kind in EventKind}


@attrs.define
class Counters:
    """What a node has counted since it started. ``events``: by queue and name, of the entries that were applied while
    this node led, so that the nodes of a cluster add up to what happened. A queue that is gone takes its own with it.
    """

    submit_latency: Histogram = attrs.field(factory=Histogram)  # from a submission read to its answer
    events: dict[str, dict[str, int]] = attrs.field(factory=dict)
    leases_expired: int = 0
    stale_results: int = 0
    requests: int = 0
    connections_rejected: int = 0

    def count(self, queue: str, kind: int, count: int) -> None:
        if kind in QUEUE_EVENTS or kind in GROUP_EVENTS:
            return  # of no task
        events = self.events.get(queue)
        if events is None:
            events = self.events[queue] = {}
        name = _EVENT_NAMES[kind]
        events[name] = events.get(name, 0) + count
        if kind == EventKind.CRASHED:
            self.leases_expired += count
        elif kind == EventKind.STALE_REFUSED:
            self.stale_results += count

    def pages(self) -> Iterator[list[list[object]]]:
        """``[queue, event, count]`` each, in order; a page takes about a millisecond."""
        names = sorted(self.events)
        for start in range(0, len(names), PAGE_QUEUES):
            yield [
                [queue, event, count]
                for queue in names[start : start + PAGE_QUEUES]
                for event, count in sorted(self.events.get(queue, {}).items())
            ]


class Statistics:
    def __init__(self, context: NodeContext, replica: Replica) -> None:
        self._clock = context.clock
        self._router = context.router
        self._applier = applier = replica.applier
        self._log_time = replica.log_time
        self.counters = Counters()
        self.timeseries = TimeSeries(lambda: applier.machine.task_counts["pending"])
        self.run_times = RunTimes()
        self.queue_summary = QueueSummaryCache(replica, context.clock)
        self._next_refresh_ms = 0
        self._refresh_job: Iterator[None] = iter(())

    def run_once(self) -> None:
        """For how long the first in line has waited. Each queue that an entry has touched is looked at for that, so it
        is done in pieces, one a turn."""
        for _ in self._refresh_job:
            return
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._next_refresh_ms:
            self._next_refresh_ms = now_ms + REFRESH_INTERVAL_MS
            self._refresh_job = self._refresh()

    def _refresh(self) -> Iterator[None]:
        """Paused queues wait for somebody, and not for workers."""
        yield from self.run_times.measure_samples(lambda: self._applier.txn)
        look = yield from self.queue_summary.get()
        served = (row["oldest_ready_age_ms"] for row in look.rows if row["settings"]["paused"] is None)
        self.timeseries.oldest_ms = max(served, default=0)
        self.advance_time()  # or steps in which nothing was applied would all get the last value

    def now_ms(self) -> int:
        """Of the log."""
        return self._log_time.now_ms()

    def advance_time(self) -> None:
        """In the history. Without a leader nobody knows what is decided meanwhile."""
        if self._router.without_leader_ms is None:
            self.timeseries.advance_to(self._log_time.now_ms())

    def add_marker(self, what: str, **facts: str | int | None) -> None:
        """What explains a bend in the history: another leader, other workers."""
        self.timeseries.add_marker(self._log_time.now_ms(), what, **facts)

    def on_state_replaced(self) -> None:
        """The state was replaced."""
        self.timeseries.on_state_replaced()
        self.run_times.on_state_replaced()

    def on_applied(self, applied: ApplyResult) -> None:
        machine, gone = self._applier.machine, set()
        counts = applied.events.count_by_kind_and_queue()
        self.timeseries.record(applied.time_ms, counts)
        self.run_times.sample(applied.events.runs)
        if any(kind in QUEUE_EVENTS for kind, _queue in counts):
            self._mark_queue_changes(applied)
        for (kind, queue), count in counts.items():
            if self._router.is_serving:
                self.counters.count(machine.queue_name(queue), kind, count)
            if kind in QUEUE_REMOVING_EVENTS:
                gone.add(queue)
        for queue in gone:
            if not queries.has_queue(self._applier.txn, queue):
                self.counters.events.pop(machine.queue_name(queue), None)

    def _mark_queue_changes(self, applied: ApplyResult) -> None:
        """So does an operator's change."""
        for kind, _id, queue, _type, _fence, extra in applied.events:
            if kind in QUEUE_EVENTS and isinstance(extra, list):
                name = self._applier.machine.queue_name(queue)
                self.timeseries.add_marker(applied.time_ms, EventKind(kind).name.lower(), queue=name, by=extra[0])
