"""Draws the capacity curves as an SVG image: a line through the medians, and a band for the range of the rounds."""

import math
import statistics
from collections.abc import Iterator

from tests.tools.performance.capacity import Curves

WIDTH, HEIGHT = 720, 360
LEFT, RIGHT, TOP, BOTTOM = 60, 610, 45, 305  # The edges of the plot area.
GRID_STEP = 1_000
STYLES = (("#0b62a4", "none"), ("#b8500a", "7 4"))  # Each curve's color and dashes.


def draw(curves: Curves) -> Iterator[str]:
    """Yield the lines of the SVG file."""
    points = [point for curve in curves.values() for rounds in curve.values() for point in rounds]
    offered_max = max(point.rate for point in points)
    started_max = GRID_STEP * math.ceil(max(point.started_per_second for point in points) / GRID_STEP)

    def x(offered: float) -> int:
        return round(LEFT + (RIGHT - LEFT) * offered / offered_max)

    def y(started: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * started / started_max)

    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" '
        'font-family="sans-serif">'
    )
    yield '<rect width="100%" height="100%" fill="white"/>'
    yield _label("Tasks started per second", 12, TOP - 22, "start")
    yield _label("Tasks offered per second", x(offered_max / 2), BOTTOM + 42, "middle")
    for tick in range(0, started_max + 1, GRID_STEP):
        yield f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#ddd"/>'
        yield _label(f"{tick:,}", LEFT - 8, y(tick) + 4, "end")
    for tick in range(0, offered_max + 1, offered_max // 4):
        yield _label(f"{tick:,}", x(tick), BOTTOM + 20, "middle")
    for (name, curve), (color, dashes) in zip(curves.items(), STYLES, strict=True):
        started = {rate: [point.started_per_second for point in rounds] for rate, rounds in curve.items()}
        lows, medians, highs = (
            [f"{x(rate)},{y(pick(values))}" for rate, values in started.items()]
            for pick in (min, statistics.median, max)
        )
        yield f'<path d="M{" ".join(lows + highs[::-1])}Z" fill="{color}" opacity="0.15"/>'
        yield (
            f'<path d="M{" ".join(medians)}" fill="none" stroke="{color}" stroke-width="2" '
            f'stroke-dasharray="{dashes}"/>'
        )
        yield _label(name, RIGHT + 8, y(statistics.median(started[offered_max])) + 4, "start", color)
    yield "</svg>"


def _label(text: str, x: int, y: int, anchor: str, color: str = "#333") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{color}" font-size="13">{text}</text>'
