"""Time series of submitted, completed, failed and dead tasks, for charts.

Every node counts the entries that it applies, by log time, in fixed-size ring buffers: one hour in steps of 10 s, and
one day in steps of a minute. A leader change therefore leaves no gap. The data exists only in memory, so a node has
none for periods in which it was down or that a snapshot skipped. The node that receives a request merges the histories
of all nodes. A step for which no node has data is null, not zero.

Applying an entry only adds to a small buffer, which is flushed to the rings when the step ends or on a query. Indexing
the rings for every entry would add measurable latency to a single request.

In addition to the total, the ``QUEUES_MAX`` busiest queues are tracked. Once per minute, the busiest untracked queue
replaces the least active tracked one if it is busier.

Rejected alternatives:

- Storing the series in the replicated state. Every node would write to its disk only for a chart.
- Querying only the leader. It may have started a minute ago.
"""

from array import array
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, Final, cast

from tq.model.chart_data import ClusterHistory, NodeHistory
from tq.model.enums import EventKind

SERIES: Final = ("submitted", "completed", "failed", "died", "waiting", "oldest_ms")
"""The series of each step.

``failed`` counts attempts. The series from ``FIRST_GAUGE`` on are sampled at the end of the step, and exist only for
the total: ``waiting`` is the number of pending tasks, and ``oldest_ms`` is the age of the oldest ready task.
"""
LEVELS: Final = ((10_000, 360), (60_000, 1_440))
"""The step length in milliseconds and the number of steps, for each resolution."""
HOUR, DAY = range(len(LEVELS))
QUEUES_MAX: Final = 32
MARKS_MAX: Final = 100
TOTAL: Final = -1
"""The queue number of the ring that counts all queues."""
GAUGE_MAX: Final = (1 << 32) - 1
LAST_MINUTE_STEPS: Final = 6
"""The number of finished steps of the finest resolution that make up a minute."""

_SERIES_BY_EVENT: Final = {
    int(EventKind.CREATED): 0,
    int(EventKind.COMPLETED): 1,
    int(EventKind.FAILED): 2,
    int(EventKind.TIMED_OUT): 2,
    int(EventKind.CRASHED): 2,
    int(EventKind.DEAD): 3,
}
FIRST_GAUGE: Final = SERIES.index("waiting")


class _Ring:
    """The counts of one queue or of the total. ``first`` is the first counted step, which may be incomplete."""

    __slots__ = ("counts", "first")

    def __init__(self, first: int, steps: int) -> None:
        self.first = first
        # One zeroed 4-byte counter for each series, such as "submitted", in each of the ``steps`` time steps.
        self.counts = array("I", bytes(4 * len(SERIES) * steps))


class _Resolution:
    """The ring buffers that hold all tracked queues' counts per time step, for either the last hour or the last day."""

    def __init__(self, step_ms: int, steps: int) -> None:
        self.step_ms = step_ms  # The length of one time step.
        self.step_count = steps  # The number of time steps that a ring buffer holds.
        self.rings: dict[int, _Ring] = {}  # The ring buffers by queue number. ``TOTAL`` counts all queues.
        # The number of the current time step (log time // ``step_ms``), or None before the first entry.
        self.current_step: int | None = None

    def advance_to(self, step: int, gauges: array[int]) -> None:
        """Make ``step`` the current time step, and clear the old counts from the slots of the new steps.

        ``gauges`` holds the number of pending tasks and the age of the oldest ready task. These two values are stored
        for the step that was current until now, and for each new step.
        """
        if self.current_step is None:
            self.current_step = step
            self.rings[TOTAL] = _Ring(step, self.step_count)
        total_counts = self.rings[TOTAL].counts
        # Each time step has a slot with one value per series. The gauges are the slot's last values.
        offset = self.slot_offset(self.current_step)
        total_counts[offset + FIRST_GAUGE : offset + len(SERIES)] = gauges
        for skipped_step in range(max(self.current_step + 1, step - self.step_count + 1), step + 1):
            offset = self.slot_offset(skipped_step)
            for ring in self.rings.values():
                ring.counts[offset : offset + len(SERIES)] = _EMPTY
            total_counts[offset + FIRST_GAUGE : offset + len(SERIES)] = gauges
        self.current_step = max(self.current_step, step)

    def add(self, step: int, queue: int, series: int, count: int) -> None:
        """Add ``count`` to one series of a queue at time step ``step``, unless the queue is untracked or the step is
        too old.
        """
        ring = self.rings.get(queue)
        is_still_buffered = self.current_step is not None and step > self.current_step - self.step_count
        if ring is not None and is_still_buffered:
            ring.counts[self.slot_offset(step) + series] += count

    def slot_offset(self, step: int) -> int:
        """Return where a time step's values start in a ring buffer, which holds one value per series for each step."""
        return step % self.step_count * len(SERIES)

    def history_of(self, queue: int) -> NodeHistory | None:
        """Return one queue's counts for each time step, or None if the queue has no ring buffer of its own."""
        ring = self.rings.get(queue)
        return None if ring is None else self._sum(ring.first, [ring])

    def combined_history(self, queues: Container[int]) -> NodeHistory | None:
        """Return the sum of the counts of ``queues`` for each time step, or None if nothing has been recorded yet.

        Only the busiest queues have their own ring buffers, and the other queues are left out. The ``TOTAL`` ring,
        which counts all queues, only supplies the first time step.
        """
        total_ring = self.rings.get(TOTAL)
        rings = [ring for queue, ring in self.rings.items() if queue != TOTAL and queue in queues]
        return None if total_ring is None else self._sum(total_ring.first, rings)

    def _sum(self, first: int, rings: Sequence[_Ring]) -> NodeHistory | None:
        """Add up these ring buffers, for each series and each time step from ``first`` to the current one.

        Steps that the buffers no longer hold are omitted. Return None if nothing has been recorded yet.
        """
        if self.current_step is None:
            return None
        first = max(first, self.current_step - self.step_count + 1)
        offsets = [self.slot_offset(step) for step in range(first, self.current_step + 1)]
        return {
            "first": first,
            "last": self.current_step,
            "counts": [
                [sum([ring.counts[offset + series] for ring in rings]) for offset in offsets]
                for series in range(len(SERIES))
            ],
        }


class TimeSeries:
    """This node's task counts over the last hour and the last day, for charts."""

    def __init__(self, pending_count: Callable[[], int]) -> None:
        self._pending_count = pending_count
        self.oldest_ms = 0  # The age of the oldest ready task at the last measurement.
        # The ring buffers for the last hour (index ``HOUR``) and the last day (index ``DAY``).
        self._resolutions = [_Resolution(*level) for level in LEVELS]
        self._activity: dict[int, int] = {}  # Event counts by queue, halved every minute.
        # Counts by event kind and queue that are not in the ring buffers yet.
        self._buffered: dict[tuple[int, int], int] = {}
        # The start and end of the ten-second interval that those counts belong to.
        self._since_ms = self._until_ms = 0
        # Events to show on the charts, such as a new leader, as [time, kind, facts].
        self._marks: deque[list[Any]] = deque(maxlen=MARKS_MAX)

    def record(self, time_ms: int, counts: Mapping[tuple[int, int], int]) -> None:
        """Count the events of an applied entry. ``counts`` is keyed by event kind and queue number."""
        if time_ms >= self._until_ms:
            self.advance_to(time_ms)
        buffered = self._buffered
        for kind_and_queue, count in counts.items():
            if kind_and_queue[0] in _SERIES_BY_EVENT:
                buffered[kind_and_queue] = buffered.get(kind_and_queue, 0) + count

    def advance_to(self, time_ms: int) -> None:
        """Move the hourly and the daily time series forward to ``time_ms``, a time on the Raft log's clock.

        The events of all earlier log entries must already be recorded. Nothing happens while the time is still in the
        current ten-second step. Otherwise, each finished step stores the current number of pending tasks and the age of
        the oldest ready task (the gauges).
        """
        if time_ms < self._until_ms:
            return
        self._flush()
        for time_span, resolution in enumerate(self._resolutions):
            step = time_ms // resolution.step_ms
            if resolution.current_step is None or step > resolution.current_step:
                resolution.advance_to(step, self._gauges())
                if time_span == DAY:  # A step of this resolution is one minute, so this runs once per minute.
                    self._replace_least_active(step)
        step_ms = self._resolutions[HOUR].step_ms
        self._since_ms = time_ms // step_ms * step_ms
        self._until_ms = self._since_ms + step_ms

    def _flush(self) -> None:
        for (kind, queue), count in self._buffered.items():
            # One of the ring buffers is that of the total. A new queue has missed no events, so it is tracked from time
            # 0.
            if queue not in self._activity and len(self._resolutions[HOUR].rings) <= QUEUES_MAX:
                self._track_queue(queue, 0)
            self._activity[queue] = self._activity.get(queue, 0) + count
            for resolution in self._resolutions:
                step = self._since_ms // resolution.step_ms
                resolution.add(step, TOTAL, _SERIES_BY_EVENT[kind], count)
                resolution.add(step, queue, _SERIES_BY_EVENT[kind], count)
        self._buffered.clear()

    def _gauges(self) -> array[int]:
        return array("I", (self._pending_count(), min(self.oldest_ms, GAUGE_MAX)))

    def is_tracked(self, queue: int) -> bool:
        """Return whether a queue is one of the ``QUEUES_MAX`` queues that have their own time series."""
        # A new queue gets its time series only when its buffered events are flushed.
        self._flush()
        return queue in self._resolutions[HOUR].rings

    def add_marker(self, time_ms: int, kind: str, **facts: str | int | None) -> None:
        """Record an event that may explain a change in the charts, such as a new leader."""
        self._marks.append([time_ms, kind, facts])

    def on_state_replaced(self) -> None:
        """Discard all counts, because this node has just installed a snapshot from the leader.

        The node never applied the log entries that the snapshot replaces, so its counts would have a gap.
        """
        for resolution in self._resolutions:
            resolution.rings.clear()
            resolution.current_step = None
        self._activity.clear()
        self._buffered.clear()
        self._since_ms = self._until_ms = self.oldest_ms = 0

    def history_of(self, time_span: int, queue: int) -> NodeHistory:
        """Return this node's history of one queue, or of ``TOTAL``, over the last ``HOUR`` or ``DAY``."""
        return self._read(time_span, lambda resolution: resolution.history_of(queue))

    def combined_history(self, time_span: int, queues: Container[int]) -> NodeHistory:
        """Return this node's summed history of several queues over the last ``HOUR`` or ``DAY``."""
        return self._read(time_span, lambda resolution: resolution.combined_history(queues))

    def _read(self, time_span: int, extract: Callable[[_Resolution], NodeHistory | None]) -> NodeHistory:
        """Return what ``extract`` reads from the up-to-date counts of the last ``HOUR`` or ``DAY``.

        The result also has ``marks``, the events to show on the charts, such as a new leader.
        """
        self._flush()
        if (current_step := self._resolutions[time_span].current_step) is not None:
            self._resolutions[time_span].advance_to(
                current_step, self._gauges()
            )  # This only refreshes the current step's gauges.
        history = extract(self._resolutions[time_span]) or NodeHistory()
        history["marks"] = list(self._marks)
        return history

    def last_minute_counts(self) -> dict[int, list[int]]:
        """Return the submitted, completed and failed counts of the last minute, by queue number."""
        self._flush()
        resolution = self._resolutions[HOUR]
        current_step = resolution.current_step
        if current_step is None:
            return {}
        # The current step is unfinished, so add up the steps before it.
        offsets = [resolution.slot_offset(step) for step in range(current_step - LAST_MINUTE_STEPS, current_step)]
        reported_series = [SERIES.index(name) for name in ("submitted", "completed", "failed")]
        return {
            queue: [sum(ring.counts[offset + series] for offset in offsets) for series in reported_series]
            for queue, ring in resolution.rings.items()
            if queue != TOTAL
        }

    def _replace_least_active(self, step: int) -> None:
        """Track the busiest untracked queue instead of the quietest tracked one, if it is busier.

        ``step`` is the current minute. The activity counts are halved first, so that recent events weigh more.
        """
        self._activity = {queue: count // 2 for queue, count in self._activity.items() if count > 1}
        tracked = self._resolutions[DAY].rings.keys() - {TOTAL}
        untracked = self._activity.keys() - tracked
        if not untracked:
            return
        busiest = max(untracked, key=lambda queue: (self._activity[queue], -queue))
        quietest = min(tracked, key=lambda queue: (self._activity.get(queue, 0), -queue))
        if self._activity[busiest] > self._activity.get(quietest, 0):
            for resolution in self._resolutions:
                del resolution.rings[quietest]
            self._track_queue(busiest, step)

    def _track_queue(self, queue: int, minute: int) -> None:
        """Create the ring buffers for a queue's own hourly and daily time series.

        ``minute`` is the current log time in minutes. The queue's earlier events were not counted, so its data is valid
        only from the next minute. Pass 0 for a new queue, which has no earlier events.
        """
        valid_from_ms = 0 if minute == 0 else (minute + 1) * self._resolutions[DAY].step_ms
        for resolution in self._resolutions:
            first_step = valid_from_ms // resolution.step_ms
            resolution.rings[queue] = _Ring(max(first_step, resolution.rings[TOTAL].first), resolution.step_count)


_EMPTY: Final = array("I", [0] * len(SERIES))


def merge_histories(time_span: int, nodes: Sequence[NodeHistory]) -> ClusterHistory:
    """Merge the task counts that several nodes recorded over the last ``HOUR`` or ``DAY``.

    Every node counts the same log entries, but may have missed some while it was down. For each time step, the highest
    count is therefore used. The result also has ``marks``, the events to show on the charts, and ``lately``, each
    queue's counts for the last minute.
    """
    step_ms, steps = LEVELS[time_span]
    histories = [history for history in nodes if history.get("counts")]
    last_step = max((history["last"] for history in histories), default=0)
    first_step = last_step - steps + 1 if histories else 0
    series: dict[str, list[int | None]] = {name: [None] * (steps if histories else 0) for name in SERIES}
    for history in histories:
        for name, counts in zip(SERIES, history["counts"], strict=False):
            _merge_highest(series[name], counts, history["first"] - first_step)
    merged = {
        "step_ms": step_ms,
        "first_ms": first_step * step_ms,
        **series,
        "marks": _merge_marks(nodes, first_step * step_ms),
        "lately": _merge_last_minute(nodes),
    }
    return cast("ClusterHistory", merged)


def _merge_last_minute(nodes: Sequence[NodeHistory]) -> dict[str, list[int]]:
    """Merge the last-minute counts by queue name, taking the highest value that any node reports."""
    merged: dict[str, list[int]] = {}
    for history in nodes:
        # ``lately`` has each queue's submitted, completed and failed counts.
        for name, counts in history.get("lately", {}).items():
            merged[name] = [max(pair) for pair in zip(counts, merged.get(name, counts), strict=True)]
    return merged


def _merge_highest(row: list[int | None], counts: Sequence[int], offset: int) -> None:
    """Merge one node's ``counts`` into ``row``, starting at ``offset``, by keeping the higher value at each position.

    All nodes count the same events, so a lower count means that its node missed some.
    """
    for position, count in enumerate(counts, offset):
        if 0 <= position < len(row):
            row[position] = max(row[position] or 0, count)


def _merge_marks(nodes: Sequence[NodeHistory], since_ms: int) -> list[list[Any]]:
    """Merge the nodes' chart events since ``since_ms``, such as leader changes, in time order and without duplicates.

    Each event is ``[time_ms, kind, facts]``.
    """
    unique: dict[str, list[Any]] = {}
    for mark in sorted((mark for history in nodes for mark in history.get("marks", [])), key=lambda mark: mark[0]):
        time_ms, *kind_and_facts = mark
        if time_ms >= since_ms:
            # Nodes record the same event at slightly different times, so the time is not part of its identity.
            unique.setdefault(repr(kind_and_facts), mark)
    return list(unique.values())
