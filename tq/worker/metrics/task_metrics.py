"""The worker's own Prometheus metrics: attempts by outcome, run times, queue waits, slot use and the outbox.

Metric names are public. Only the event loop's thread records values, also for tasks in child processes, so plain
numbers suffice and an attempt takes no lock. A scrape copies them on another thread.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, islice
from typing import Final

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from tq.attempt.outcomes import CRASHED, STOPPED
from tq.model.enums import CANCELLED, COMPLETE, CONTINUE, FAIL, FOLLOW, LIMITED, PAUSE, SNOOZE, UNSTARTED, WAIT
from tq.worker.attempts.attempt import RunningAttempt, StopReason
from tq.worker.lifecycle.health import WorkerHealth
from tq.worker.outbox_relay import OutboxRelay

BOUNDS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0)
LABEL_SETS_MAX: Final = 500
"""The limit on combinations of queue and task type. Further combinations are recorded as ``OTHER_LABELS``."""
OTHER_LABELS: Final = ("(other)", "(other)")

OUTCOME_BY_KIND: Final = {
    COMPLETE: "completed",
    FAIL: "failed",
    STOPPED: "failed",  # The handler raised Stopped although the worker had not asked it to stop.
    CRASHED: "crashed",
    CANCELLED: "cancelled",
    SNOOZE: "snoozed",
    WAIT: "suspended",
    LIMITED: "suspended",
    FOLLOW: "suspended",
    CONTINUE: "continued",
    PAUSE: "paused",
}
OUTCOME_BY_STOP_REASON: Final = {
    StopReason.CANCEL: "cancelled",
    StopReason.TIMEOUT: "timed_out",
    StopReason.DEADLINE: "timed_out",
    StopReason.LOST: "lease_lost",
    StopReason.QUIT: "released",
    StopReason.SUSPENDED: "suspended",
}
OUTCOMES: Final = sorted({*OUTCOME_BY_KIND.values(), *OUTCOME_BY_STOP_REASON.values()})
OVERRIDING_STOP_REASONS: Final = (StopReason.TIMEOUT, StopReason.DEADLINE, StopReason.LOST)
"""After these, the broker rejects whatever the handler returns."""

Labels = tuple[str, ...]


class Durations:
    """A histogram of durations, with the buckets in ``BOUNDS_S``."""

    def __init__(self) -> None:
        # The extra bucket counts the durations above the highest bound.
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_ms = 0

    def observe(self, duration_ms: int) -> None:
        self.counts[bisect_left(BOUNDS_S, duration_ms / 1000)] += 1
        self.sum_ms += duration_ms


class TaskMetrics:
    """Records a worker's attempts as an ``AttemptObserver``, and reports them as a Prometheus collector."""

    def __init__(self, health: WorkerHealth, expected_labels: Iterable[Labels] = ()) -> None:
        """``expected_labels`` lists the combinations of queue and type whose counters start at 0.

        Prometheus's ``rate`` ignores a counter's first sample, so it would miss the attempt that creates a counter.
        """
        self._health = health
        self._core = health.core
        self._attempts: dict[Labels, dict[str, int]] = {}  # By queue and type, and then by outcome.
        for labels in islice(expected_labels, LABEL_SETS_MAX):
            self._attempts[labels] = dict.fromkeys(OUTCOMES, 0)
        self._run_times: defaultdict[Labels, Durations] = defaultdict(Durations)  # By queue and type.
        self._waits: defaultdict[Labels, Durations] = defaultdict(Durations)  # By queue.

    def on_granted(self, attempt: RunningAttempt, wait_ms: int) -> None:
        """Record how long a task had waited in its queue before the broker assigned it to this worker."""
        # The key is a tuple of label values, and the queue is the only label.
        self._waits[attempt.context.queue,].observe(wait_ms)

    def on_finished(self, attempt: RunningAttempt, kind: int, duration_ms: int) -> None:
        """Count an attempt and record its run time, unless its handler never started."""
        if kind == UNSTARTED:
            return
        labels = attempt.context.queue, attempt.context.type
        # Limit the number of time series, by recording further combinations of queue and type as "(other)".
        if labels not in self._attempts:
            if len(self._attempts) >= LABEL_SETS_MAX:
                labels = OTHER_LABELS
            self._attempts.setdefault(labels, dict.fromkeys(OUTCOMES, 0))
        self._run_times[labels].observe(duration_ms)
        self._attempts[labels][_name_outcome(attempt, kind)] += 1

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics. Any thread may call this, because the dictionaries are copied atomically."""
        attempts = CounterMetricFamily(
            "tq_worker_attempts", "Attempts that finished on this worker", labels=["queue", "type", "outcome"]
        )
        for labels, counts in dict(self._attempts).items():
            for outcome, count in counts.items():
                attempts.add_metric([*labels, outcome], count)
        yield attempts
        yield _build_histogram(
            "tq_worker_run_seconds", "Time for which an attempt occupied a slot", ["queue", "type"], self._run_times
        )
        yield _build_histogram(
            "tq_worker_queue_wait_seconds",
            "Time from a task becoming ready until the broker assigned it to this worker",
            ["queue"],
            self._waits,
        )
        running = list(self._core.attempts.running.values())
        slots = self._core.settings.concurrency
        yield GaugeMetricFamily("tq_worker_slots", "Tasks that this worker can run concurrently", slots)
        yield GaugeMetricFamily("tq_worker_slots_busy", "Slots that a handler occupies", len(running))
        yield GaugeMetricFamily(
            "tq_worker_slots_stuck",
            "Busy slots whose handler keeps running although its attempt has ended",
            sum(attempt.is_abandoned for attempt in running),
        )
        yield GaugeMetricFamily(
            "tq_worker_connected", "1 if this worker has a session and is connected to a broker", self._core.is_online
        )
        yield GaugeMetricFamily(
            "tq_worker_ready", "1 if this worker can take new tasks", self._health.find_readiness_problem() is None
        )
        blocked = GaugeMetricFamily(
            "tq_worker_loop_blocked_seconds", "Time for which an event loop has been blocked", labels=["loop"]
        )
        for loop in self._health.watchdog.loops:
            blocked.add_metric([loop.name], loop.blocked_ms / 1000)
        yield blocked


def list_expected_labels(types: Iterable[str], queues: Sequence[str], app: object) -> Iterator[Labels]:
    """Yield the combinations of queue and task type that a worker with these types and queues can expect.

    A task is expected in the queue that it declares, and in any queue that no task declares. A type without a
    declaration among ``queues`` is expected in all of them.
    """
    declared = {name: getattr(task, "queue", None) for name, task in getattr(app, "tasks", {}).items()}
    shared_queues = [queue for queue in queues if queue not in declared.values()]
    for type_ in types:
        own_queue = declared.get(type_)
        for queue in [own_queue, *shared_queues] if own_queue is not None and own_queue in queues else queues:
            yield queue, type_


def _name_outcome(attempt: RunningAttempt, kind: int) -> str:
    """Return the ``outcome`` label of a finished attempt, such as "completed" or "timed_out".

    The label normally describes what the handler did (``kind``). If the worker had asked the attempt to stop, the
    reason for that request is used instead in three cases. The handler did stop, or the worker gave up waiting for it,
    or the broker will reject the handler's outcome anyway (after a timeout or a lost lease).
    """
    reason = attempt.stop_reason
    if reason is not None and (kind == STOPPED or attempt.is_abandoned or reason in OVERRIDING_STOP_REASONS):
        return OUTCOME_BY_STOP_REASON[reason]
    # Any other outcome returns the task to its queue.
    return OUTCOME_BY_KIND.get(kind, "released")


def _build_histogram(name: str, text: str, labels: Sequence[str], histograms: Mapping[Labels, Durations]) -> Metric:
    """Convert histograms, which are keyed by their label values, to a metric family with cumulative buckets."""
    family = HistogramMetricFamily(name, text, labels=labels)
    bounds = [*map(str, BOUNDS_S), "+Inf"]
    for values, durations in dict(histograms).items():
        buckets = list(zip(bounds, accumulate(durations.counts), strict=True))
        family.add_metric(values, buckets, durations.sum_ms / 1000)
    return family


class OutboxMetrics:
    """A Prometheus collector for the relay's latest measurement of its outbox."""

    def __init__(self, relay: OutboxRelay) -> None:
        self._relay = relay

    def collect(self) -> Iterator[Metric]:
        reading = self._relay.reading
        yield GaugeMetricFamily("tq_outbox_readable", "1 if this worker can read the outbox", reading is not None)
        if reading is not None:
            yield GaugeMetricFamily("tq_outbox_waiting_rows", "Rows that wait to be sent", reading.waiting)
            yield GaugeMetricFamily("tq_outbox_oldest_row_seconds", "Age of the oldest waiting row", reading.oldest_s)
            yield GaugeMetricFamily("tq_outbox_rejected_rows", "Rows that the brokers rejected", reading.rejected)
