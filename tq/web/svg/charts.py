"""Line charts of task activity, rendered as SVG on the server.

The charts need no JavaScript and follow the page's colour theme. Intervals without data appear as gaps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import attrs

from tq.client.models import History, Mark

WIDTH: Final = 1_000
HEIGHT: Final = 100
POINTS_MAX: Final = 120
SERIES: Final = ("submitted", "completed", "failed", "died", "waiting", "oldest")
STEPS_MIN: Final = 31
"""The fewest history intervals that a chart shows: five minutes, plus the interval that is in progress."""
Values = Sequence[float | None]


def downsample(values: Values, size: int) -> list[float | None]:
    """Return the mean of each ``size`` consecutive values, ignoring None. A group without any value yields None."""
    means: list[float | None] = []
    for index in range(0, len(values), size):
        present = [value for value in values[index : index + size] if value is not None]
        means.append(sum(present) / len(present) if present else None)
    return means


def build_path(values: Values, y_max: float, *, is_area: bool = False) -> str:
    """Return the ``d`` attribute of an SVG path that plots the values in a ``WIDTH`` by ``HEIGHT`` box.

    None interrupts the line. ``is_area`` closes each segment along the x-axis. The result is empty if all values are
    zero or None.
    """
    if not any(values):
        return ""
    step = WIDTH / max(1, len(values) - 1)
    subpaths: list[str] = []
    points: list[str] = []
    for index, value in enumerate([*values, None]):  # The final None ends the last segment.
        if value is not None:
            # SVG's y-axis points down. A margin of one unit at the top and bottom keeps the line from being clipped.
            points.append(f"{index * step:.0f} {HEIGHT - min(1.0, value / y_max) * (HEIGHT - 2) - 1:.1f}")
        elif points:
            line = "M" + "L".join(points)
            first, last = points[0].split()[0], points[-1].split()[0]
            subpaths.append(f"{line}L{last} {HEIGHT}L{first} {HEIGHT}Z" if is_area else line)
            points = []
    return "".join(subpaths)


@attrs.frozen
class Line:
    """One series of a chart, with the SVG paths of its line and of the area below it."""

    name: str
    path: str
    area: str
    values: list[float | None]

    @property
    def label(self) -> str:
        return "failed attempts" if self.name == "failed" else self.name

    @property
    def latest(self) -> float | None:
        return next((value for value in reversed(self.values) if value is not None), None)


@attrs.frozen
class EventMarker:
    """An event, such as a leader change, at ``x`` percent of the chart's width."""

    x: float
    mark: Mark


@attrs.frozen
class TimeTick:
    """A label on the time axis for the Unix timestamp ``at``, at ``x`` percent of the chart's width."""

    x: float
    at: float


@attrs.frozen
class Chart:
    """A chart of rates per second.

    Attributes:
        y_max: The value at the upper edge, which is a round number.
        since: The Unix timestamp of the first value.
        step: The seconds between two values.
    """

    lines: list[Line]
    y_max: float
    since: float
    step: float
    markers: list[EventMarker]
    time_ticks: list[TimeTick]

    @property
    def has_data(self) -> bool:
        return any(value is not None for line in self.lines for value in line.values)


def trim_history(history: History) -> History:
    """Return the cluster's activity history without the intervals that a chart should not show.

    The last interval is removed because it is incomplete. Leading intervals without data, as after a broker has
    started, are removed too. Enough of them are kept to reach ``STEPS_MIN`` intervals, so that a new cluster's chart
    still has a useful width.
    """
    first = next((index for index, value in enumerate(history.submitted) if value is not None), 0)
    first = max(0, min(first, len(history.submitted) - STEPS_MIN))
    return attrs.evolve(
        history,
        since=history.since + first * history.step,
        **{name: getattr(history, name)[first:-1] for name in SERIES},
    )


def build_chart(history: History) -> Chart:
    """Build the chart of submissions, completions and failed attempts per second.

    Adjacent intervals are merged so that a line has at most ``POINTS_MAX`` points. Events such as a leader change
    become markers, whose positions are percentages of the chart's width.
    """
    history = trim_history(history)
    interval_count = len(history.submitted)
    group_size = max(1, math.ceil(interval_count / POINTS_MAX))
    series = {"submitted": history.submitted, "completed": history.completed, "failed": history.failed}
    values = {
        name: [None if v is None else v / history.step for v in downsample(counts, group_size)]
        for name, counts in series.items()
    }
    y_max = round_up(max([value for line in values.values() for value in line if value is not None], default=0.0))
    lines = [
        Line(name, build_path(line, y_max), build_path(line, y_max, is_area=True), line)
        for name, line in values.items()
    ]
    duration_s = interval_count * history.step
    markers = [
        EventMarker(100 * (mark.at - history.since) / duration_s, mark)
        for mark in history.marks
        if 0 <= mark.at - history.since <= duration_s
    ]
    return Chart(
        lines, y_max, history.since, history.step * group_size, markers, build_time_ticks(history.since, duration_s)
    )


def round_up(value: float) -> float:
    """Round up to 1, 2, 4, 6, 8 or 10 times a power of ten, so that half of the result is a round number too."""
    if value <= 0:
        return 1.0
    unit = 10.0 ** math.floor(math.log10(value))
    # The factor 0.999 keeps a value that is only just above a round number from being rounded up to the next one.
    return next(factor * unit for factor in (1, 2, 4, 6, 8, 10) if factor * unit >= value * 0.999)


def build_time_ticks(since: float, duration_s: float) -> list[TimeTick]:
    """Return up to ``TIME_TICKS_MAX`` evenly spaced ticks, omitting those whose label would be clipped at an edge."""
    step = next(
        (step for step in TIME_TICK_INTERVALS_S if duration_s / step <= TIME_TICKS_MAX), TIME_TICK_INTERVALS_S[-1]
    )
    ticks = [
        TimeTick(100 * (timestamp - since) / duration_s, timestamp)
        for timestamp in range(int(since // step + 1) * step, int(since + duration_s), step)
    ]
    return [tick for tick in ticks if EDGE_MARGIN_PERCENT <= tick.x <= 100 - EDGE_MARGIN_PERCENT]


TIME_TICKS_MAX: Final = 7
TIME_TICK_INTERVALS_S: Final = (60, 120, 300, 600, 1_800, 3_600, 7_200, 14_400)
EDGE_MARGIN_PERCENT: Final = 4


def build_sparkline(values: Values) -> Line:
    """Build a small line that is scaled to its own maximum."""
    points = downsample(values, max(1, math.ceil(len(values) / (POINTS_MAX // 2))))
    y_max = max([value for value in points if value is not None], default=0.0) or 1.0
    return Line("", build_path(points, y_max), build_path(points, y_max, is_area=True), points)
