"""Line charts of task activity, rendered as SVG on the server.

The charts need no JavaScript and follow the page's colour theme. Intervals without data appear as gaps.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal

import attrs

from tq.client.models import History, Mark, Timings
from tq.util.units import format_rough_duration

WIDTH: Final = 1_000
HEIGHT: Final = 100
POINTS_MAX: Final = 120
SERIES: Final = ("submitted", "completed", "failed", "died", "waiting", "oldest")
STEPS_MIN: Final = 31
"""The fewest history intervals that a sparkline shows: five minutes, plus the interval that is in progress."""
PERCENTILE_NAMES: Final = ("p50", "p95", "p99")
"""The names of the values in ``Timings.wait`` and ``Timings.run``."""
DURATION_UNITS: Final = (("h", 3_600.0), ("min", 60.0), ("s", 1.0), ("ms", 0.001))
DURATION_AXIS_S_MIN: Final = 0.01
Values = Sequence[float | None]


def downsample(values: Values, size: int) -> list[float | None]:
    """Return the mean of each ``size`` consecutive values, ignoring None. A group without any value yields None."""
    means: list[float | None] = []
    for index in range(0, len(values), size):
        present = [value for value in values[index : index + size] if value is not None]
        means.append(sum(present) / len(present) if present else None)
    return means


def build_line(name: str, values: Values, y_max: float, positions: Sequence[float] | None = None) -> Line:
    """Plot values in a ``WIDTH`` by ``HEIGHT`` box whose upper edge is ``y_max``. None interrupts the line.

    ``positions`` has each value's percentage of the width. By default, the values are spread over the whole width.
    """
    if positions is None:
        positions = [100 * index / max(1, len(values) - 1) for index in range(len(values))]
    segments: list[list[tuple[str, str]]] = [[]]
    for position, value in zip(positions, values, strict=True):
        if value is None:
            segments.append([])
        else:
            # SVG's y-axis points down. A margin of one unit at the top and bottom keeps the line from being clipped.
            y = HEIGHT - min(1.0, value / y_max) * (HEIGHT - 2) - 1
            segments[-1].append((f"{position * WIDTH / 100:.0f}", f"{y:.1f}"))
    # Build three SVG paths: the line, the filled area below it, and a dot for each value that has no neighbour. In a
    # path, "M" moves to a point, "L" draws a line, "Z" closes the shape, and "h0" draws a dot.
    path = area = dots = ""
    for points in filter(None, segments):
        outline = "M" + "L".join(f"{x} {y}" for x, y in points)
        if len(points) == 1:
            dots += f"{outline}h0"
        else:
            (first_x, _), (last_x, _) = points[0], points[-1]
            path += outline
            area += f"{outline}L{last_x} {HEIGHT}L{first_x} {HEIGHT}Z"
    return Line(name, path, area, dots, list(values))


@attrs.frozen
class Line:
    """One series of a chart, with SVG paths for its line, the area below it, and dots for values without neighbours."""

    name: str
    path: str
    area: str
    dots: str
    values: list[float | None]

    @property
    def label(self) -> str:
        return "failed attempts" if self.name == "failed" else self.name

    @property
    def latest(self) -> float | None:
        return next((value for value in reversed(self.values) if value is not None), None)


@attrs.frozen
class Point:
    """A position at ``x`` percent of a chart's width, with its Unix timestamp and a caption that lists its values."""

    x: float
    at: float
    caption: str


@attrs.frozen
class TimeTick:
    """A label on the time axis for the Unix timestamp ``at``, at ``x`` percent of the chart's width."""

    x: float
    at: float


@attrs.frozen
class Chart:
    """A line chart over time.

    Attributes:
        y_labels: The values at the upper edge and in the middle, with their unit.
        format_value: Formats a line's value with its unit.
    """

    lines: list[Line]
    y_labels: tuple[str, str]
    format_value: Callable[[float | None], str]
    points: list[Point]
    markers: list[EventMarker]
    time_ticks: list[TimeTick]

    @property
    def has_data(self) -> bool:
        return any(value is not None for line in self.lines for value in line.values)


def trim_history(history: History) -> History:
    """Return the history without the intervals that a sparkline should not show.

    The last interval is removed because it is incomplete. Leading intervals without data, as after a broker has
    started, are removed too. Enough of them are kept to reach ``STEPS_MIN``, so that a new cluster's sparkline still
    has a useful width.
    """
    first = next((index for index, value in enumerate(history.submitted) if value is not None), 0)
    first = max(0, min(first, len(history.submitted) - STEPS_MIN))
    return attrs.evolve(
        history,
        since=history.since + first * history.step,
        **{name: getattr(history, name)[first:-1] for name in SERIES},
    )


def build_throughput_chart(history: History, length_s: float) -> Chart:
    """Build the chart of submissions, completions and failed attempts per second over the last ``length_s`` seconds.

    The interval that is in progress is omitted, because its counts are incomplete. Adjacent intervals are merged so
    that a line has at most ``POINTS_MAX`` points.
    """
    interval_count = round(length_s / history.step)
    group_size = math.ceil(interval_count / POINTS_MAX)
    counts_by_name = {"submitted": history.submitted, "completed": history.completed, "failed": history.failed}
    series = {}
    for name, counts in counts_by_name.items():
        rates = [None if count is None else count / history.step for count in counts[:-1]]
        # Take the last ``interval_count`` rates. If the history is shorter, pad its start with None.
        series[name] = downsample(([None] * interval_count + rates)[-interval_count:], group_size)
    step_s = history.step * group_size
    since = history.since + (len(history.submitted) - 1 - interval_count) * history.step
    # Each value is drawn in the middle of its merged interval.
    times = [since + (index + 0.5) * step_s for index in range(len(series["submitted"]))]
    y_max = round_up(_find_maximum(series))
    y_axis = _YAxis(y_max, (f"{y_max:,.10g}/s", f"{y_max / 2:,.10g}/s"), _format_chart_rate)
    return _build_chart(history, since, times, series, y_axis)


def build_percentile_chart(history: History, period: Timings, *, is_wait: bool) -> Chart:
    """Build the chart of the p50, p95 and p99 wait times (``is_wait``) or run times during a recent ``period``.

    ``history.timings`` has a row of percentiles for each time interval in which tasks completed. The other intervals
    appear as gaps in the lines.
    """
    rows = [row for row in history.timings if row.since >= period.since]
    step_s = rows[0].length if rows else period.length
    values_by_index = {round((row.since - period.since) / step_s): row.wait if is_wait else row.run for row in rows}
    indexes = range(round(period.length / step_s))
    series = {
        name: [values[column] if (values := values_by_index.get(index)) else None for index in indexes]
        for column, name in enumerate(PERCENTILE_NAMES)
    }
    # Each value is drawn in the middle of its interval, but the last interval is still in progress.
    end = _get_end(history)
    times = [min(end, period.since + (index + 0.5) * step_s) for index in indexes]
    return _build_chart(history, period.since, times, series, _build_duration_axis(_find_maximum(series)))


@attrs.frozen
class _YAxis:
    """The value at a chart's upper edge, the labels of that edge and of the middle, and the format of other values."""

    maximum: float
    labels: tuple[str, str]
    format_value: Callable[[float | None], str]


def _build_duration_axis(longest_s: float) -> _YAxis:
    """Return an axis that reaches ``longest_s``, with round labels in the largest unit that fits."""
    longest_s = max(longest_s, DURATION_AXIS_S_MIN)
    unit, unit_s = next((unit, unit_s) for unit, unit_s in DURATION_UNITS if longest_s >= unit_s)
    top = round_up(longest_s / unit_s)
    # The axis has a label at its top and another halfway up. "\xa0" is a non-breaking space.
    return _YAxis(top * unit_s, (f"{top:g}\xa0{unit}", f"{top / 2:g}\xa0{unit}"), format_measured_duration)


def _build_chart(
    history: History, since: float, times: Sequence[float], series: Mapping[str, Values], y_axis: _YAxis
) -> Chart:
    """Plot ``series``, whose values belong to the Unix timestamps ``times``, from ``since`` until the history ends."""
    duration_s = max(history.step, _get_end(history) - since)
    # Each position is a percentage of the chart's width.
    positions = [100 * (at - since) / duration_s for at in times]
    lines = [build_line(name, values, y_axis.maximum, positions) for name, values in series.items()]
    points = [
        Point(x, at, ", ".join(f"{line.label} {y_axis.format_value(line.values[index])}" for line in lines))
        if any(line.values[index] is not None for line in lines)
        else Point(x, at, "no data")
        for index, (x, at) in enumerate(zip(positions, times, strict=True))
    ]
    markers = build_markers(history.marks, since, duration_s)
    return Chart(lines, y_axis.labels, y_axis.format_value, points, markers, build_time_ticks(since, duration_s))


def _get_end(history: History) -> float:
    """Return the Unix timestamp at which the history's last interval ends, which is at most one interval from now."""
    return history.since + len(history.submitted) * history.step


def _find_maximum(series: Mapping[str, Values]) -> float:
    return max((value for values in series.values() for value in values if value is not None), default=0.0)


def format_rate(number: float | None) -> str:
    """Format a rate, with one decimal place below 10. An unknown rate is ``?``."""
    if number is None:
        return "?"
    return f"{number:,.0f}" if number >= 10 or number == 0 else f"{number:.1f}"


def _format_chart_rate(rate: float | None) -> str:
    """Format a rate per second. One that would round to zero is shown per hour."""
    return f"{rate * 3_600:.0f}/h" if rate and rate < 0.05 else f"{format_rate(rate)}/s"


def format_measured_duration(length_s: float | None) -> str:
    """Format a duration in seconds that was estimated from a histogram, such as a median run time.

    The value is approximate, so it is rounded to about two significant digits. None is shown as ``?``.
    """
    if length_s is None:
        return "?"
    if 60 <= length_s < 600:  # Whole minutes would hide most of the difference between these values.
        return f"{length_s / 60:.1f}".removesuffix(".0") + "\xa0min"
    return format_rough_duration(float(f"{length_s:.2g}") if length_s < 1 else length_s) if length_s else "<1\xa0ms"


def round_up(value: float) -> float:
    """Round up to 1, 2, 4, 6, 8 or 10 times a power of ten, so that half of the result is a round number too."""
    if value <= 0:
        return 1.0
    unit = 10.0 ** math.floor(math.log10(value))
    # The factor 0.999 keeps a value that is only just above a round number from being rounded up to the next one.
    return next(factor * unit for factor in (1, 2, 4, 6, 8, 10) if factor * unit >= value * 0.999)


def build_time_ticks(since: float, duration_s: float) -> list[TimeTick]:
    """Return up to ``TIME_TICKS_MAX`` ticks from the Unix time ``since``, except those that an edge would clip."""
    # Use the shortest round interval that does not produce too many ticks.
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
    # A sparkline is narrow, so average neighbouring values until it has at most half as many points as a full chart.
    points = downsample(values, max(1, math.ceil(len(values) / (POINTS_MAX // 2))))
    y_max = max([value for value in points if value is not None], default=0.0) or 1.0
    return build_line("", points, y_max) if any(points) else Line("", "", "", "", points)


# ---- Numbered markers for events such as a leader change, and their captions ----

MARKERS_MAX: Final = 9
"""Only the latest markers are shown, so that each number has one digit."""
EVENTS_DESCRIBED_MAX: Final = 3
CAPTION_CHARS_MAX: Final = 48
# The following distances are percentages of the chart's width.
DISTANCE_MIN: Final = 3.0
"""Events that are closer than this share a marker, because their numbers would overlap on a phone."""
CHAR_WIDTH: Final = 0.7
"""A generous width for one character on the narrowest screen that shows captions."""
CAPTION_MARGIN: Final = 2.5


@attrs.frozen
class EventMarker:
    """One event, or several that are close together.

    Attributes:
        x: The position as a percentage of the chart's width.
        at: The Unix timestamp of the first event.
        description: The text for the list below the chart.
        caption: The text next to the marker, or an empty string if there is no room for it.
    """

    x: float
    at: float
    description: str
    caption: str
    caption_side: Literal["left", "right"]


def build_markers(marks: Sequence[Mark], since: float, duration_s: float) -> list[EventMarker]:
    """Return the markers for a chart that starts at the Unix timestamp ``since``. ``marks`` must be in time order.

    Events that are close together share one marker. A marker gets a caption if that fits to its left or right.
    Positions and widths are percentages of the chart's width.
    """
    groups: list[tuple[float, list[Mark]]] = []
    for mark in marks:
        x = 100 * (mark.at - since) / duration_s
        if not 0 <= x <= 100:
            continue
        if groups and x - groups[-1][0] < DISTANCE_MIN:
            groups[-1][1].append(mark)
        else:
            groups.append((x, [mark]))
    groups = groups[-MARKERS_MAX:]
    markers = []
    occupied_until = 0.0  # The right edge of the previous marker or of its caption.
    for index, (x, events) in enumerate(groups):
        next_x = groups[index + 1][0] if index + 1 < len(groups) else 100.0
        caption = _describe_events(events, limit=1)
        width = len(caption) * CHAR_WIDTH + CAPTION_MARGIN
        fits_left, fits_right = x - width >= occupied_until, x + width <= next_x
        if len(caption) > CAPTION_CHARS_MAX or not (fits_left or fits_right):
            caption = ""
        occupied_until = x + width if caption and not fits_left else x
        description = _describe_events(events, EVENTS_DESCRIBED_MAX)
        markers.append(EventMarker(x, events[0].at, description, caption, "left" if fits_left else "right"))
    return markers


def _describe_events(events: Sequence[Mark], limit: int) -> str:
    text = ", ".join(map(describe_mark, events[:limit]))
    return text if len(events) <= limit else f"{text} and {len(events) - limit} more"


def describe_mark(mark: Mark) -> str:
    """Describe an event in a few words."""
    facts = mark.facts
    by = f" by {facts['by']}" if facts.get("by") else ""
    match mark.kind:
        case "leader":
            return f"{facts.get('node') or facts.get('leader') or 'another node'} became the leader"
        case "queue_paused":
            return f"queue {facts.get('queue')} paused{by}"
        case "queue_resumed":
            return f"queue {facts.get('queue')} resumed{by}"
        case "queue_set":
            return f"settings of queue {facts.get('queue')} changed{by}"
        # Workers with a new version have connected. Show the app's version if they report one, and otherwise tq's.
        case "workers":
            return f"workers started running {facts['app_version'] or 'tq ' + str(facts['version'])}"
    return mark.kind.replace("_", " ")
