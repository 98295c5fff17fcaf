"""This node's statistics: event counters, time series, run times and the queue summary."""

from collections.abc import Collection, Iterator
from typing import Final

import attrs

from tq.broker.core.context import NodeContext
from tq.broker.core.histogram import Histogram
from tq.broker.replica.replica import Replica
from tq.broker.stats.failures import FailureCache
from tq.broker.stats.key_value_usage import KeyValueUsage
from tq.broker.stats.queue_summary import QueueSummaryCache
from tq.broker.stats.rollbacks import Completions, count_rollbacks
from tq.broker.stats.run_times import RunTimes
from tq.broker.stats.timeseries import TimeSeries
from tq.model.enums import EventKind
from tq.model.named_limits import LimitView
from tq.statemachine.results import GROUP_EVENTS, QUEUE_EVENTS, ApplyResult
from tq.statemachine.views import limit_views, queries

REFRESH_INTERVAL_MS: Final = 10_000
PAGE_QUEUES: Final = 25
QUEUE_REMOVING_EVENTS: Final = frozenset({EventKind.PURGED, EventKind.QUEUE_SET, EventKind.QUEUE_RESUMED})
"""The events after which a queue may no longer exist."""

_CREATED, _COMPLETED = int(EventKind.CREATED), int(EventKind.COMPLETED)
_RARE_EVENTS: Final = QUEUE_REMOVING_EVENTS.union(QUEUE_EVENTS, [EventKind.DEAD])
_TASK_EVENT_NAMES: Final = {
    int(kind): kind.name.lower() for kind in EventKind if kind not in QUEUE_EVENTS and kind not in GROUP_EVENTS
}


@attrs.define
class Counters:
    """The counters of a node since it started.

    Attributes:
        events: Task events by queue and event name. Only the leader counts them, so the sum over all nodes is the
            cluster's total. A queue's counters are removed with the queue.
    """

    submit_latency: Histogram = attrs.field(factory=Histogram)  # From reading a submission to its response.
    events: dict[str, dict[str, int]] = attrs.field(factory=dict)
    leases_expired: int = 0
    stale_results: int = 0
    requests: int = 0
    connections_rejected: int = 0
    key_values: KeyValueUsage = attrs.field(factory=KeyValueUsage)

    def count(self, queue: str, kind: int, count: int) -> None:
        """Add task events of one kind to a queue's counters, and to the totals of crashes and stale results."""
        events = self.events.get(queue)
        if events is None:
            events = self.events[queue] = {}
        name = _TASK_EVENT_NAMES[kind]
        events[name] = events.get(name, 0) + count
        # A task counts as crashed when its lease expires.
        if kind == EventKind.CRASHED:
            self.leases_expired += count
        # A worker's outcome was rejected because its fencing token was stale.
        elif kind == EventKind.STALE_REFUSED:
            self.stale_results += count

    def count_rollbacks(self, queue: str, count: int) -> None:
        """Move tasks that have just been counted as dead to the counter of rollbacks."""
        events = self.events[queue]
        events["dead"] -= count
        events["rolled_back"] = events.get("rolled_back", 0) + count

    def pages(self) -> Iterator[list[list[object]]]:
        """Yield the event counters as sorted ``[queue, event, count]`` rows, for ``PAGE_QUEUES`` queues at a time.

        Building one page takes about a millisecond, so the caller can let other work run between pages.
        """
        names = sorted(self.events)
        for start in range(0, len(names), PAGE_QUEUES):
            yield [
                [queue, event, count]
                for queue in names[start : start + PAGE_QUEUES]
                for event, count in sorted(self.events.get(queue, {}).items())
            ]


class Statistics:
    """Updates all statistics from applied entries and periodic measurements."""

    def __init__(self, context: NodeContext, replica: Replica) -> None:
        self._clock = context.clock
        self._router = context.router
        self._applier = applier = replica.applier
        self._log_time = replica.log_time
        self.counters = Counters()
        self.completions = Completions()
        self.failures = FailureCache(replica, self.completions, context.clock)
        self.timeseries = TimeSeries(lambda: applier.machine.task_counts["pending"])
        self.run_times = RunTimes(self.timeseries.is_tracked)
        self.queue_summary = QueueSummaryCache(replica, context.clock)
        # Run times and the queue summary are measured periodically. This is the monotonic time of the next refresh.
        self._next_refresh_ms = 0
        self._refresh_job: Iterator[None] = iter(())

    def run_once(self) -> None:
        """Run one chunk of the periodic refresh, or start a new refresh when it is due."""
        # Advance the running refresh by one step. The loop body is skipped if the refresh has finished.
        for _ in self._refresh_job:
            return
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._next_refresh_ms:
            self._next_refresh_ms = now_ms + REFRESH_INTERVAL_MS
            self.completions.prune(self._log_time.now_ms())
            self._refresh_job = self._refresh()

    def _refresh(self) -> Iterator[None]:
        """Measure wait and run times, and the age of the oldest pending task for the charts.

        This reads every changed queue, so it yields regularly. The age excludes paused queues, because their tasks are
        waiting for an operator and not for workers.
        """
        yield from self.run_times.measure_samples(lambda: self._applier.txn)
        summary = yield from self.queue_summary.get()
        unpaused = [row for row in summary.rows if row["settings"]["paused"] is None]
        ages_ms = (max(row["oldest_ready_age_ms"], row.get("oldest_stalled_age_ms", 0)) for row in unpaused)
        self.timeseries.oldest_ms = max(ages_ms, default=0)
        # Record the current values in the time series now. Without new log entries nothing else would, and the whole
        # idle period would later be filled with the values from its end.
        self.advance_time()

    def list_limits(self) -> list[LimitView]:
        return limit_views.list_limits(self._applier.txn, self.now_ms())

    def now_ms(self) -> int:
        """Return the current time on the clock that timestamps the Raft log's entries, in Unix milliseconds."""
        return self._log_time.now_ms()

    def advance_time(self) -> None:
        """Extend the time series of the charts up to the current time, so that idle periods are recorded too.

        A node without a leader may be missing log entries, so it cannot tell whether the cluster was idle. Its time
        series is therefore not extended.
        """
        if self._router.without_leader_ms is None:
            self.timeseries.advance_to(self._log_time.now_ms())

    def add_marker(self, kind: str, **facts: str | int | None) -> None:
        """Record an event that may explain a change in the charts, such as a new leader or a new worker version."""
        self.timeseries.add_marker(self._log_time.now_ms(), kind, **facts)

    def on_state_replaced(self) -> None:
        """Discard the history after a snapshot has replaced the state."""
        self.timeseries.on_state_replaced()
        self.run_times.on_state_replaced()
        self.completions = Completions()

    def on_applied(self, applied: ApplyResult) -> None:
        """Count the events of an applied entry, and drop the counters of queues that no longer exist."""
        counts = applied.events.count_by_kind_and_queue()
        self.timeseries.record(applied.time_ms, counts)
        usage = self.counters.key_values.record(applied.time_ms, applied.key_value_byte_ms)
        has_completions = has_rare_events = False
        for (kind, queue), count in counts.items():
            if kind == _CREATED:
                usage.created += count
            elif kind == _COMPLETED:
                usage.completed += count
                has_completions = True
            elif kind in _RARE_EVENTS:
                has_rare_events = True
            # Only the leader counts, so that the sum over all nodes counts each event once.
            if self._router.is_serving and kind in _TASK_EVENT_NAMES:
                self.counters.count(self._applier.machine.queue_name(queue), kind, count)
        self.completions.record(applied.time_ms, applied.events.runs if has_completions else ())
        if has_completions:
            self.run_times.sample(applied.events.runs)
        if has_rare_events:
            self._on_rare_events(applied, counts.keys())

    def _on_rare_events(self, applied: ApplyResult, kinds_and_queues: Collection[tuple[int, int]]) -> None:
        machine, txn = self._applier.machine, self._applier.txn
        if any(kind in QUEUE_EVENTS for kind, _queue in kinds_and_queues):
            self._add_queue_chart_markers(applied)
        for kind, queue in kinds_and_queues:
            if kind == EventKind.DEAD and self._router.is_serving and (count := count_rollbacks(txn, applied, queue)):
                self.counters.count_rollbacks(machine.queue_name(queue), count)
        for kind, queue in kinds_and_queues:
            if kind in QUEUE_REMOVING_EVENTS and not queries.has_queue(txn, queue):
                self.counters.events.pop(machine.queue_name(queue), None)

    def _add_queue_chart_markers(self, applied: ApplyResult) -> None:
        """Add a chart marker for each change that an operator made to a queue."""
        for kind, _id, queue, _type, _fence, extra in applied.events:
            # If an operator made the change, the event's extra data is a list that starts with the operator's name.
            if kind in QUEUE_EVENTS and isinstance(extra, list):
                name = self._applier.machine.queue_name(queue)
                self.timeseries.add_marker(applied.time_ms, EventKind(kind).name.lower(), queue=name, by=extra[0])
