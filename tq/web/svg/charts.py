"""Charts as SVG that the server draws: lines over time, with holes where nobody knows.
They need no script and follow the theme."""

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
"""Of a history that is shown: five minutes."""
Values = Sequence[float | None]


def downsample(values: Values, size: int) -> list[float | None]:
    """Means of so many at a time; None where one of them is not known. The last group may be shorter."""
    found: list[float | None] = []
    for at in range(0, len(values), size):
        known = [value for value in values[at : at + size] if value is not None]
        found.append(sum(known) / len(known) if known else None)
    return found


def build_path(values: Values, top: float, *, is_area: bool = False) -> str:
    """``d`` of a path in WIDTH x HEIGHT; a part for each stretch without holes. Nothing for nothing but zeros."""
    if not any(values):
        return ""
    step = WIDTH / max(1, len(values) - 1)
    parts: list[str] = []
    stretch: list[str] = []
    for at, value in enumerate([*values, None]):
        if value is not None:
            stretch.append(f"{at * step:.0f} {HEIGHT - min(1.0, value / top) * (HEIGHT - 2) - 1:.1f}")
        elif stretch:
            line = "M" + "L".join(stretch)
            first, last = stretch[0].split()[0], stretch[-1].split()[0]
            parts.append(f"{line}L{last} {HEIGHT}L{first} {HEIGHT}Z" if is_area else line)
            stretch = []
    return "".join(parts)


@attrs.frozen
class Line:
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
    """A mark on the way; x: in percent."""

    x: float
    mark: Mark


@attrs.frozen
class TimeTick:
    """A round moment on the axis; x: in percent, at: epoch seconds."""

    x: float
    at: float


@attrs.frozen
class Chart:
    """Of rates, a second. top: a round number, that of the upper edge. since, step: epoch seconds of the
    first value, and seconds between two."""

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
    """Without its beginning, of which nobody knows anything, as after a start; but some length it has.
    Its last step goes on, so it goes, too."""
    first = next((at for at, value in enumerate(history.submitted) if value is not None), 0)
    first = max(0, min(first, len(history.submitted) - STEPS_MIN))
    return attrs.evolve(
        history,
        since=history.since + first * history.step,
        **{name: getattr(history, name)[first:-1] for name in SERIES},
    )


def build_chart(history: History) -> Chart:
    """What came, was completed and failed, a second."""
    history = trim_history(history)
    steps = len(history.submitted)
    size = max(1, -(-steps // POINTS_MAX))
    series = {"submitted": history.submitted, "completed": history.completed, "failed": history.failed}
    values = {
        name: [None if v is None else v / history.step for v in downsample(counts, size)]
        for name, counts in series.items()
    }
    top = round_up(max([value for line in values.values() for value in line if value is not None], default=0.0))
    lines = [
        Line(name, build_path(line, top), build_path(line, top, is_area=True), line) for name, line in values.items()
    ]
    length = steps * history.step
    ticks = [
        EventMarker(100 * (mark.at - history.since) / length, mark)
        for mark in history.marks
        if 0 <= mark.at - history.since <= length
    ]
    return Chart(lines, top, history.since, history.step * size, ticks, build_time_ticks(history.since, length))


def round_up(value: float) -> float:
    """The next round number; half of it is one, too."""
    if value <= 0:
        return 1.0
    unit = 10.0 ** math.floor(math.log10(value))
    return next(factor * unit for factor in (1, 2, 4, 6, 8, 10) if factor * unit >= value * 0.999)


def build_time_ticks(since: float, length: float) -> list[TimeTick]:
    """Up to HOURS_MAX, evenly spaced, and none so near to an edge that its text would be cut."""
    step = next((step for step in TIME_TICK_INTERVALS_S if length / step <= TIME_TICKS_MAX), TIME_TICK_INTERVALS_S[-1])
    found = [
        TimeTick(100 * (at - since) / length, at)
        for at in range(int(since // step + 1) * step, int(since + length), step)
    ]
    return [hour for hour in found if EDGE_MARGIN_PERCENT <= hour.x <= 100 - EDGE_MARGIN_PERCENT]


TIME_TICKS_MAX: Final = 7
TIME_TICK_INTERVALS_S: Final = (60, 120, 300, 600, 1_800, 3_600, 7_200, 14_400)
EDGE_MARGIN_PERCENT: Final = 4


def build_sparkline(values: Values) -> Line:
    """One small line, to its own measure."""
    found = downsample(values, max(1, -(-len(values) // (POINTS_MAX // 2))))
    top = max([value for value in found if value is not None], default=0.0) or 1.0
    return Line("", build_path(found, top), build_path(found, top, is_area=True), found)
