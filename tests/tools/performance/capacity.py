"""Repeats the scenario ``capacity`` in alternating rounds, confirms its sustained rate, and formats its tables."""

import statistics
import sys
from collections.abc import Callable, Iterator
from itertools import product, takewhile

from tests.tools.peers.rounds import format_heading, format_row
from tests.tools.performance.common import CLUSTERS, SECONDS, format_spread
from tq.bench.capacity import Point, measure_rate
from tq.bench.measurements import format_figure

RATES = (1_000, 2_000, 3_000, 5_000, 7_000, 10_000, 14_000, 20_000)
CONFIRMATION_SECONDS = 60.0
KEEP_SECONDS = 3.0
COLUMNS = {
    "Started (tasks/s)": "started_per_second",
    "Submission p99 (ms)": "submit_p99_ms",
    "Start p50 (ms)": "start_p50_ms",
    "Start p99 (ms)": "start_p99_ms",
}

Curve = dict[int, list[Point]]
"""The result of every round, by offered rate in ascending order."""
Curves = dict[str, Curve]


def measure(round_count: int) -> Curves:
    curves: Curves = {name: {rate: [] for rate in RATES} for name in CLUSTERS}
    for number, rate, name in product(range(round_count), RATES, CLUSTERS):
        point = measure_rate(CLUSTERS[name], rate, SECONDS)
        curves[name][rate].append(point)
        print(f"round {number + 1}, {name}: {point}", file=sys.stderr, flush=True)
    return curves


def find_sustained_rate(curve: Curve) -> int:
    """Return the highest rate up to which most rounds met the latency targets. Raise ValueError if there is none."""
    rates = list(takewhile(lambda rate: statistics.median_low(point.is_sustained for point in curve[rate]), curve))
    if not rates:
        raise ValueError(f"even {min(curve):,} tasks per second missed the latency targets. Use an idle machine")
    return rates[-1]


def confirm(curve: Curve, measure_long: Callable[[int], Point]) -> Point:
    """Return the long run at the highest rate that passes it, starting at the curve's sustained rate.

    Raise ValueError if no rate passes, or if the curve's highest rate does, because the limit is then unknown.
    """
    candidate = find_sustained_rate(curve)
    for rate in (rate for rate in reversed(curve) if rate <= candidate):
        point = measure_long(rate)
        if point.is_sustained and rate == max(curve):
            raise ValueError(f"even {rate:,} tasks per second were sustained. Add a higher rate to RATES")
        if point.is_sustained:
            return point
    raise ValueError(f"even {min(curve):,} tasks per second were not sustained with retention. Use an idle machine")


def measure_with_retention(name: str, rate: int) -> Point:
    point = measure_rate(CLUSTERS[name], rate, CONFIRMATION_SECONDS, KEEP_SECONDS)
    print(f"confirmation, {name}: {point}", file=sys.stderr, flush=True)
    return point


def format_summary(confirmed: dict[str, Point]) -> Iterator[str]:
    points = confirmed.values()
    yield from format_heading(["Single submissions", *confirmed])
    yield format_row(["Sustained rate (tasks/s)", *(f"{point.rate:,}" for point in points)])
    yield format_row(["Start latency at that rate, p50 (ms)", *(format_figure(point.start_p50_ms) for point in points)])
    yield format_row(["Start latency at that rate, p99 (ms)", *(format_figure(point.start_p99_ms) for point in points)])


def format_curves(curves: Curves) -> Iterator[str]:
    yield from format_heading(["Cluster", "Offered (tasks/s)", *COLUMNS])
    for name, curve in curves.items():
        for rate, points in curve.items():
            cells = [format_spread([getattr(point, field) for point in points]) for field in COLUMNS.values()]
            yield format_row([name, f"{rate:,}", *cells])
