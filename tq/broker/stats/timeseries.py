"""What happened lately: how many tasks came, were completed, failed and died, by time, for charts.

Theory. Each node counts the entries that it applies, by log time, into rings of fixed size: an hour in steps of 10 s, a
day in minutes. So a change of leader leaves no hole. It stands in memory alone; what a node did not apply itself (it
was off, or took over a snapshot) it does not know. Who is asked asks the others, too, and joins what they know. What
nobody knows is null, not zero.

An entry only adds to what its step has so far; the rings get that when the step ends, or when somebody asks. To look
for its places in them would be a part of what a lone request costs.

Beside the whole the busiest queues are counted, QUEUES_MAX of them. Each minute the busiest of the others takes the
place of the one that did least lately, if that did less.

Rejected: to keep it in the state (every node would write it to its disk, for a chart); to ask the leader alone (it may
have started a minute ago).
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, Final

from tq.model.enums import EventKind

SERIES: Final = ("submitted", "completed", "failed", "died", "waiting", "oldest_ms")
"""``failed``: attempts. From GAUGES on: of the end of the step, and of all queues alone. ``waiting``: pending tasks;
``oldest_ms``: for how long the first in line has been ready (``counters.py``)."""
LEVELS: Final = ((10_000, 360), (60_000, 1_440))
"""(ms of a step, steps)"""
HOUR, DAY = range(len(LEVELS))
QUEUES_MAX: Final = 32
MARKS_MAX: Final = 100
TOTAL: Final = -1
GAUGE_MAX: Final = (1 << 32) - 1
LAST_MINUTE_STEPS: Final = 6
"""Of the first level, and over: a minute."""

_SERIES_BY_EVENT: Final = {
    int(EventKind.CREATED): 0,
    int(EventKind.COMPLETED): 1,
    int(EventKind.FAILED): 2,
    int(EventKind.TIMED_OUT): 2,
    int(EventKind.CRASHED): 2,
    int(EventKind.DEAD): 3,
}
FIRST_GAUGE: Final = SERIES.index("waiting")

NodeHistory = dict[str, Any]
"""What one node knows: ``first`` and ``last`` step, ``counts`` of each series between them, ``marks``."""


class _Ring:
    """Of one queue, or of all. ``first``: the first step that was counted; its beginning may be missing."""

    __slots__ = ("counts", "first")

    def __init__(self, first: int, steps: int) -> None:
        self.first = first
        self.counts = array("I", bytes(4 * len(SERIES) * steps))


class _Resolution:
    def __init__(self, step_ms: int, steps: int) -> None:
        self.step_ms = step_ms
        self.steps = steps
        self.rings: dict[int, _Ring] = {}
        self.last: int | None = None  # step; None: nothing was applied yet

    def advance_to(self, step: int, gauges: array[int]) -> None:
        """Time is in ``step`` now. Steps in which nothing happened are known to be empty."""
        if self.last is None:
            self.last = step
            self.rings[TOTAL] = _Ring(step, self.steps)
        whole = self.rings[TOTAL].counts
        at = self.last % self.steps * len(SERIES)
        whole[at + FIRST_GAUGE : at + len(SERIES)] = gauges
        for passed in range(max(self.last + 1, step - self.steps + 1), step + 1):
            at = passed % self.steps * len(SERIES)
            for ring in self.rings.values():
                ring.counts[at : at + len(SERIES)] = _EMPTY
            whole[at + FIRST_GAUGE : at + len(SERIES)] = gauges
        self.last = max(self.last, step)

    def add(self, step: int, queue: int, series: int, n: int) -> None:
        ring = self.rings.get(queue)
        if ring is not None and self.last is not None and step > self.last - self.steps:
            ring.counts[step % self.steps * len(SERIES) + series] += n

    def history_of(self, queue: int) -> NodeHistory | None:
        ring = self.rings.get(queue)
        return None if ring is None else self._sum(ring.first, [ring])

    def combined_history(self, queues: Container[int]) -> NodeHistory | None:
        """Of these queues together, as far as they are counted."""
        whole = self.rings.get(TOTAL)
        rings = [ring for queue, ring in self.rings.items() if queue != TOTAL and queue in queues]
        return None if whole is None else self._sum(whole.first, rings)

    def _sum(self, first: int, rings: Sequence[_Ring]) -> NodeHistory | None:
        if self.last is None:
            return None
        first = max(first, self.last - self.steps + 1)
        places = [step % self.steps * len(SERIES) for step in range(first, self.last + 1)]
        return {
            "first": first,
            "last": self.last,
            "counts": [
                [sum([ring.counts[at + series] for ring in rings]) for at in places] for series in range(len(SERIES))
            ],
        }


class TimeSeries:
    """
    Attributes:
        oldest_ms: for how long the first in line has been ready, as was seen last.
    """

    def __init__(self, waiting: Callable[[], int]) -> None:
        """waiting: how many tasks are pending now."""
        self._pending_count = waiting
        self.oldest_ms = 0
        self._levels = [_Resolution(*level) for level in LEVELS]
        self._activity: dict[int, int] = {}  # by queue: what it did, half of it forgotten each minute
        self._buffered: dict[tuple[int, int], int] = {}  # by kind and queue: since ``_since_ms``, and in no ring yet
        self._since_ms = self._until_ms = 0  # the step of the first level that goes on
        self._marks: deque[list[Any]] = deque(maxlen=MARKS_MAX)

    def record(self, time_ms: int, counts: Mapping[tuple[int, int], int]) -> None:
        """An entry. ``counts``: of its events, by kind and queue."""
        if time_ms >= self._until_ms:
            self.advance_to(time_ms)
        fresh = self._buffered
        for what, n in counts.items():
            if what[0] in _SERIES_BY_EVENT:
                fresh[what] = fresh.get(what, 0) + n

    def advance_to(self, time_ms: int) -> None:
        """It is so late now, and all that was decided before is counted."""
        if time_ms < self._until_ms:
            return
        self._flush()
        for place, level in enumerate(self._levels):
            step = time_ms // level.step_ms
            if level.last is None or step > level.last:
                level.advance_to(step, self._gauges())
                if place == DAY:
                    self._replace_least_active(step)
        step_ms = self._levels[HOUR].step_ms
        self._since_ms = time_ms // step_ms * step_ms
        self._until_ms = self._since_ms + step_ms

    def _flush(self) -> None:
        """Into the rings."""
        for (kind, queue), n in self._buffered.items():
            if queue not in self._activity and len(self._levels[HOUR].rings) <= QUEUES_MAX:
                self._track_queue(queue, 0)
            self._activity[queue] = self._activity.get(queue, 0) + n
            for level in self._levels:
                step = self._since_ms // level.step_ms
                level.add(step, TOTAL, _SERIES_BY_EVENT[kind], n)
                level.add(step, queue, _SERIES_BY_EVENT[kind], n)
        self._buffered.clear()

    def _gauges(self) -> array[int]:
        return array("I", (self._pending_count(), min(self.oldest_ms, GAUGE_MAX)))

    def add_marker(self, time_ms: int, kind: str, **facts: str | int | None) -> None:
        """Something that explains a bend in the chart."""
        self._marks.append([time_ms, kind, facts])

    def on_state_replaced(self) -> None:
        """The state was replaced: what led to it is not known here."""
        for level in self._levels:
            level.rings.clear()
            level.last = None
        self._activity.clear()
        self._buffered.clear()
        self._since_ms = self._until_ms = self.oldest_ms = 0

    def history_of(self, level: int, queue: int) -> NodeHistory:
        """What this node knows."""
        return self._read(level, lambda known: known.history_of(queue))

    def combined_history(self, level: int, queues: Container[int]) -> NodeHistory:
        """The same of several queues, added up."""
        return self._read(level, lambda known: known.combined_history(queues))

    def _read(self, level: int, of: Callable[[_Resolution], NodeHistory | None]) -> NodeHistory:
        self._flush()
        if (last := self._levels[level].last) is not None:
            self._levels[level].advance_to(last, self._gauges())
        return (of(self._levels[level]) or {}) | {"marks": list(self._marks)}

    def last_minute_counts(self) -> dict[int, list[int]]:
        """By queue: what came, was completed and failed within the last minute."""
        self._flush()
        level = self._levels[HOUR]
        last = level.last
        if last is None:
            return {}
        steps = [step % level.steps * len(SERIES) for step in range(last - LAST_MINUTE_STEPS, last)]
        return {
            queue: [sum(ring.counts[at + series] for at in steps) for series in range(3)]
            for queue, ring in level.rings.items()
            if queue != TOTAL
        }

    def _replace_least_active(self, step: int) -> None:
        """Once a minute."""
        self._activity = {queue: n // 2 for queue, n in self._activity.items() if n > 1}
        known = self._levels[DAY].rings.keys() - {TOTAL}
        others = self._activity.keys() - known
        if not others:
            return
        best = max(others, key=lambda queue: (self._activity[queue], -queue))
        least = min(known, key=lambda queue: (self._activity.get(queue, 0), -queue))
        if self._activity[best] > self._activity.get(least, 0):
            for level in self._levels:
                del level.rings[least]
            self._track_queue(best, step)

    def _track_queue(self, queue: int, minute: int) -> None:
        """Count this queue, too. ``minute``: from the next one on; 0: it is new, so nothing is missing."""
        for level in self._levels:
            first = 0 if minute == 0 else (minute + 1) * LEVELS[DAY][0] // level.step_ms
            level.rings[queue] = _Ring(max(first, level.rings[TOTAL].first), level.steps)


_EMPTY: Final = array("I", [0] * len(SERIES))


def merge_histories(level: int, nodes: Sequence[NodeHistory]) -> dict[str, Any]:
    """What several nodes know, as one: all count the same entries, so where two know a
    step, the one that is further has more."""
    step_ms, steps = LEVELS[level]
    known = [one for one in nodes if one.get("counts")]
    last = max((one["last"] for one in known), default=0)
    first = last - steps + 1 if known else 0
    series: dict[str, list[int | None]] = {name: [None] * (steps if known else 0) for name in SERIES}
    for one in known:
        for name, counts in zip(SERIES, one["counts"], strict=False):
            _overlay(series[name], counts, one["first"] - first)
    return {
        "step_ms": step_ms,
        "first_ms": first * step_ms,
        **series,
        "marks": _merge_marks(nodes, first * step_ms),
        "lately": _merge_last_minute(nodes),
    }


def _merge_last_minute(nodes: Sequence[NodeHistory]) -> dict[str, list[int]]:
    """By name of the queue, from those that knew all of the minute."""
    found: dict[str, list[int]] = {}
    for one in nodes:
        for name, counts in one.get("lately", {}).items():
            found[name] = [max(pair) for pair in zip(counts, found.get(name, counts), strict=True)]
    return found


def _overlay(row: list[int | None], counts: Sequence[int], at: int) -> None:
    for place, count in enumerate(counts, at):
        if 0 <= place < len(row):
            row[place] = max(row[place] or 0, count)


def _merge_marks(nodes: Sequence[NodeHistory], since_ms: int) -> list[list[Any]]:
    """Each once, though several nodes saw it."""
    seen: dict[str, list[Any]] = {}
    for mark in sorted((mark for one in nodes for mark in one.get("marks", [])), key=lambda mark: mark[0]):
        if mark[0] >= since_ms:
            seen.setdefault(repr(mark[1:]), mark)
    return list(seen.values())
