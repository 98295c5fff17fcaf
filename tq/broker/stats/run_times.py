"""Wait and run time percentiles of completed tasks, for each task type and each queue.

The *wait time* lasts from when a task became pending until it was assigned to a worker. The *run time* lasts from then
until its result was stored. Both describe the task's last run.

When an entry completes tasks, only a bounded sample of their IDs is recorded. Every few seconds,
the times of those tasks are read from the store and added to histograms, weighted by the number of tasks that each
represents. A single request therefore pays almost nothing, and a busy type costs no more than a rare one.

Every node measures the same tasks. For each time step, a query uses the node that has counted the most tasks.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final, Literal

import attrs

from tq.broker.stats.timeseries import DAY, HOUR, TOTAL
from tq.model.chart_data import ClusterHistory, NodeHistory, RunTimesRow, TimingsRow
from tq.model.enums import EventKind, State
from tq.statemachine.event_batch import EventRun
from tq.statemachine.tasks import task as t
from tq.store.txn import ReadTxn

TYPES_MAX: Final = 100
"""The limit on tracked combinations of queue and type."""
PERCENTS: Final = (50, 95, 99)

_COMPLETED: Final = int(EventKind.COMPLETED)

QueueAndType = tuple[int, int]
"""The numbers of a queue and a type."""
_OTHER_TYPES: Final[QueueAndType] = (-1, -1)
"""The key of the sample that all types beyond ``TYPES_MAX`` share. Their tasks count only towards their queues."""

BUCKETS_PER_DOUBLING: Final = 4
"""Makes percentiles accurate to about 10%. It must not change, because nodes of all versions exchange histograms."""

DurationHistogram = Counter[int]
"""The number of tasks in each bucket."""


@attrs.frozen
class Resolution:
    """The length and number of the time steps that are kept. ``total_steps`` lists the periods that are summarized."""

    step_ms: int
    step_count: int
    total_steps: tuple[int, ...] = ()

    def recent_steps(self, now_ms: int) -> range:
        """Return the numbers of the time steps that are kept, ending with the one that is in progress."""
        current_step = now_ms // self.step_ms
        return range(current_step - self.step_count + 1, current_step + 1)


TYPE_RESOLUTION: Final = Resolution(300_000, 12)
"""The resolution for task types. Nodes of all releases must agree on these steps."""
QUEUE_RESOLUTIONS: Final = {HOUR: Resolution(60_000, 60, (5, 15, 60)), DAY: Resolution(900_000, 96, (24, 96))}


@attrs.define
class Measurements:
    """The histograms of the tasks that completed in one time step. ``samples`` of those tasks were measured."""

    samples: int = 0
    wait: DurationHistogram = attrs.field(factory=Counter)
    run: DurationHistogram = attrs.field(factory=Counter)


Steps = dict[int, Measurements]
"""Measurements by the number of their time step, which is the log time divided by the step's length."""


class RunTimes:
    """This node's wait and run time histograms: one hour for each task type, and one day for each tracked queue."""

    def __init__(self, is_queue_tracked: Callable[[int], bool]) -> None:
        """``is_queue_tracked`` returns whether a queue is one of the few that have their own charts."""
        self._is_queue_tracked = is_queue_tracked
        # The sampled IDs of completed tasks whose times have not been read yet.
        self._samples: dict[QueueAndType, TaskSample] = {}
        self._by_type: dict[QueueAndType, Steps] = {}
        # By queue number or ``TOTAL``, and then by ``HOUR`` or ``DAY``.
        self._by_queue: dict[int, dict[int, Steps]] = {}

    def sample(self, runs: Sequence[EventRun]) -> None:
        """Keep a sample of the IDs of the tasks that a log entry has completed, so that their times can be read later.

        ``runs`` holds the entry's events, in batches with the same kind, queue and task type. Each queue and type has
        its own sample. Once there are ``TYPES_MAX`` samples, all further types share one.
        """
        for kind, queue, type_, _extra, ids, _fences in runs:
            if kind == _COMPLETED:
                sample = self._samples.get((queue, type_))
                if sample is None:
                    key = (queue, type_) if len(self._samples) < TYPES_MAX else _OTHER_TYPES
                    sample = self._samples.setdefault(key, TaskSample())
                sample.add(ids)

    def measure_samples(self, get_txn: Callable[[], ReadTxn]) -> Iterator[None]:
        """Read the times of the tasks that ``sample`` has selected from the store, and add them to the histograms.

        The generator yields after each queue and task type, so that other work can run. Tasks that complete in the
        meantime are left for the next call. The store's transaction may be replaced during a yield, so ``get_txn``
        returns the current one.
        """
        samples, self._samples = self._samples, {}
        for key, sample in samples.items():
            for id in sample.ids:
                task = t.read_task(get_txn(), id)
                # A promise completes without ever starting.
                if task is not None and task.state is State.COMPLETED and task.started_ms:
                    self._add(task, sample.weight, has_type_row=key != _OTHER_TYPES)
            yield
        for queue in [queue for queue in self._by_queue if queue != TOTAL and not self._is_queue_tracked(queue)]:
            del self._by_queue[queue]

    def _add(self, task: t.Task, weight: int, *, has_type_row: bool) -> None:
        """Add a sampled task's wait and run times to the histograms, counting the task ``weight`` times."""
        # Each series is a pair: its histograms by time interval, and the length and number of those intervals.
        series = [(self._get_type_steps((task.queue, task.type)), TYPE_RESOLUTION)] if has_type_row else []
        for queue in (TOTAL, task.queue) if self._is_queue_tracked(task.queue) else (TOTAL,):
            by_time_span = self._by_queue.setdefault(queue, {HOUR: {}, DAY: {}})
            series += [(by_interval, QUEUE_RESOLUTIONS[time_span]) for time_span, by_interval in by_time_span.items()]
        # ``due_ms`` is when the task became pending. It is overwritten if the task returns a workflow as its result, in
        # which case the wait time is unknown.
        wait_bucket = bucket_of(task.started_ms - task.due_ms) if 0 < task.due_ms <= task.started_ms else None
        run_bucket = bucket_of(task.ended_ms - task.started_ms)
        for by_interval, resolution in series:
            interval = task.ended_ms // resolution.step_ms
            measurements = by_interval.get(interval)
            if measurements is None:
                measurements = by_interval[interval] = Measurements()
                if len(by_interval) > resolution.step_count:
                    del by_interval[min(by_interval)]
            measurements.samples += 1
            measurements.run[run_bucket] += weight
            if wait_bucket is not None:
                measurements.wait[wait_bucket] += weight

    def _get_type_steps(self, key: QueueAndType) -> Steps:
        """Return the histograms of one queue and task type by time interval, and start tracking the type if it is new.

        If ``TYPES_MAX`` types are already tracked, the one whose latest measurement is the oldest is dropped.
        """
        if key not in self._by_type and len(self._by_type) == TYPES_MAX:
            del self._by_type[min(self._by_type, key=lambda other: max(self._by_type[other]))]
        return self._by_type.setdefault(key, {})

    def on_state_replaced(self) -> None:
        """Discard all measurements after a Raft snapshot has replaced this node's state.

        The measurements are keyed by queue and type numbers, which may stand for other names in the new state.
        """
        self._samples.clear()
        self._by_type.clear()
        self._by_queue.clear()

    def export_types(
        self, names_of: Callable[[QueueAndType], tuple[str, str]], is_included: Callable[[str], bool]
    ) -> NodeHistory:
        """Return this node's run and wait time histograms for each task type, to be merged with those of other nodes.

        Each row is ``[queue, type, [[step, histogram], ...]]``, where ``step`` is the number of a time interval.
        ``names_of`` converts the numbers of a queue and a type to their names. ``is_included`` selects queues by name.
        """
        run_rows, wait_rows = [], []
        for key, steps in self._by_type.items():
            queue, type_ = names_of(key)
            if is_included(queue):
                run_rows.append([queue, type_, [[step, to_pairs(value.run)] for step, value in steps.items()]])
                wait_rows.append([queue, type_, [[step, to_pairs(value.wait)] for step, value in steps.items()]])
        return {"run_times": run_rows, "wait_times": wait_rows}

    def export_queues(self, time_span: int, queues: Iterable[int]) -> NodeHistory:
        """Return this node's histograms for the sum of these queues, to be merged with those of other nodes.

        ``time_span`` is ``HOUR`` or ``DAY``, and the queue number ``TOTAL`` means all queues. There is one row for each
        time interval: ``[interval number (step), number of measured tasks, wait histogram, run histogram]``.
        """
        by_step: dict[int, list[Measurements]] = {}
        for queue in queues:
            for step, measurements in self._by_queue.get(queue, {}).get(time_span, {}).items():
                by_step.setdefault(step, []).append(measurements)
        combined = {step: _combine(parts) for step, parts in by_step.items()}
        return {
            "timings": [
                [step, value.samples, to_pairs(value.wait), to_pairs(value.run)] for step, value in combined.items()
            ]
        }


def _combine(parts: Sequence[Measurements]) -> Measurements:
    if len(parts) == 1:
        return parts[0]
    return Measurements(
        sum(part.samples for part in parts), add_up(part.wait for part in parts), add_up(part.run for part in parts)
    )


# ---- Merging the nodes' data ----


def merge_timings(nodes: Sequence[NodeHistory], time_span: int, now_ms: int) -> ClusterHistory:
    """Return the cluster's wait and run time percentiles over the last ``HOUR`` or ``DAY``.

    Each node reports histograms per time interval (``step``).

    The result's ``timings`` has a row for each interval in which tasks completed. Percentiles of intervals cannot be
    averaged, so ``timing_totals`` has separate rows for several longer periods that end now.
    """
    resolution = QUEUE_RESOLUTIONS[time_span]
    recent_steps = resolution.recent_steps(now_ms)
    steps: Steps = {}
    for node in nodes:
        for step, samples, wait_pairs, run_pairs in node.get("timings", ()):
            task_count = sum(count for _bucket, count in run_pairs)
            if step in recent_steps and (step not in steps or task_count > steps[step].run.total()):
                steps[step] = Measurements(samples, from_pairs(wait_pairs), from_pairs(run_pairs))

    def summarize(period: range) -> TimingsRow:
        total = _combine([steps[step] for step in period if step in steps])
        return {
            "since_ms": period.start * resolution.step_ms,
            "length_ms": len(period) * resolution.step_ms,
            "tasks": total.run.total(),
            "samples": total.samples,
            "wait_ms": [percentile_ms(total.wait, percent) for percent in PERCENTS] if total.wait else None,
            "run_ms": [percentile_ms(total.run, percent) for percent in PERCENTS] if total.run else None,
        }

    return {
        "timings": [summarize(range(step, step + 1)) for step in sorted(steps)],
        "timing_totals": [summarize(recent_steps[-count:]) for count in resolution.total_steps],
    }


def merge_run_times(nodes: Sequence[NodeHistory], now_ms: int) -> list[RunTimesRow]:
    """Return one row of wait and run time percentiles over the last hour for each queue and task type.

    In a row, ``slow`` means the 95th percentile, and ``trend_ms`` lists the median run time of each interval. The wait
    times are None if only nodes of older versions, which do not measure them, have reported the type.
    """
    recent_steps = TYPE_RESOLUTION.recent_steps(now_ms)
    wait_times = _select_fullest(nodes, "wait_times", recent_steps)
    rows: list[RunTimesRow] = []
    for (queue, type_), steps in sorted(_select_fullest(nodes, "run_times", recent_steps).items()):
        run, wait = add_up(steps.values()), add_up(wait_times.get((queue, type_), {}).values())
        rows.append(
            {
                "queue": queue,
                "type": type_,
                "median_ms": percentile_ms(run, 50),
                "slow_ms": percentile_ms(run, 95),
                "trend_ms": [percentile_ms(steps[step], 50) if step in steps else None for step in recent_steps],
                "wait_median_ms": percentile_ms(wait, 50) if wait else None,
                "wait_slow_ms": percentile_ms(wait, 95) if wait else None,
            }
        )
    return rows


def _select_fullest(
    nodes: Sequence[NodeHistory], field: Literal["run_times", "wait_times"], recent_steps: range
) -> dict[tuple[str, str], dict[int, DurationHistogram]]:
    """Choose the histogram with the most tasks for each queue, task type and recent time step.

    All nodes measure the same tasks, so their counts must not be added.
    """
    fullest: dict[tuple[str, str], dict[int, DurationHistogram]] = {}
    for node in nodes:
        for queue, type_, steps in node.get(field, ()):
            for step, pairs in steps:
                if step in recent_steps:
                    histograms = fullest.setdefault((queue, type_), {})
                    if step not in histograms or sum(count for _bucket, count in pairs) > histograms[step].total():
                        histograms[step] = from_pairs(pairs)
    return fullest


def bucket_of(duration_ms: int) -> int:
    """Return a duration's bucket. Bucket 0 is for durations below one millisecond."""
    return 0 if duration_ms < 1 else 1 + round(math.log2(duration_ms) * BUCKETS_PER_DOUBLING)


def percentile_ms(histogram: DurationHistogram, percent: int) -> int:
    """Return the duration that ``percent`` percent of the tasks did not exceed, or 0 if the histogram is empty.

    The result is approximate, because it is the duration in the middle of the bucket that contains the percentile.
    """
    # The number of tasks below the percentile, multiplied by 100 to keep it an integer.
    remaining = percent * histogram.total()
    for bucket in sorted(histogram):
        remaining -= 100 * histogram[bucket]
        if remaining <= 0:
            return round(2 ** ((bucket - 1) / BUCKETS_PER_DOUBLING)) if bucket else 0
    return 0


def add_up(histograms: Iterable[DurationHistogram]) -> DurationHistogram:
    total: DurationHistogram = Counter()
    for histogram in histograms:
        total.update(histogram)
    return total


def to_pairs(histogram: DurationHistogram) -> list[list[int]]:
    """Return ``[bucket, count]`` pairs, because messages between nodes cannot contain maps with integer keys."""
    return [[bucket, count] for bucket, count in histogram.items()]


def from_pairs(pairs: Iterable[tuple[int, int]]) -> DurationHistogram:
    return Counter(dict(pairs))


# ---- Task sample ----
# A bounded sample of task IDs, in which every task has the same chance of being included.

SAMPLES_MAX: Final = 64
"""A sample always has fewer IDs than this. The number must be even."""


class TaskSample:
    """One ID out of every ``weight`` consecutive IDs that were added.

    The sample starts with every ID. Whenever it fills up, half of the IDs are dropped and the weight doubles. Keeping
    only the first IDs would be simpler, but the first tasks of a burst have the shortest waits.

    The choice within each block of ``weight`` IDs is pseudorandom, so that a periodic workload cannot distort the
    sample. It is derived from the IDs, which keeps simulations reproducible.

    Attributes:
        ids: The sampled task IDs.
        weight: The number of tasks that each sampled ID represents.
    """

    __slots__ = ("_added_count", "_next_position", "ids", "weight")

    def __init__(self) -> None:
        self.ids: list[bytes] = []
        # How many tasks each kept ID represents. This doubles whenever the sample is full.
        self.weight = 1
        self._added_count = 0
        self._next_position = 0  # The position, among all added IDs, of the next ID to keep.

    def add(self, ids: Sequence[bytes]) -> None:
        """Add task IDs, of which the sample keeps one from each block of ``weight`` consecutive IDs.

        The loop jumps from one chosen position to the next, so the other IDs cost nothing.
        """
        first_position = self._added_count
        self._added_count += len(ids)
        while self._next_position < self._added_count:
            self.ids.append(ids[self._next_position - first_position])
            if len(self.ids) == SAMPLES_MAX:
                self._drop_half()
            # Choose a pseudorandom position in the next block, so that a periodic workload cannot distort the sample.
            offset = 0 if self.weight == 1 else _hash(self.ids[-1]) % self.weight
            self._next_position = len(self.ids) * self.weight + offset

    def _drop_half(self) -> None:
        """Keep one ID of each adjacent pair, which then represents the tasks of both."""
        choices = _hash(b"".join(self.ids))  # One bit for each pair.
        self.ids = [self.ids[2 * pair + (choices >> pair & 1)] for pair in range(SAMPLES_MAX // 2)]
        self.weight *= 2


def _hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest())
