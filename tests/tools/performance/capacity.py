"""Repeats the scenario ``capacity`` in alternating rounds, and formats its tables."""

from __future__ import annotations

import statistics
import sys
from collections.abc import Iterator
from itertools import product, takewhile

from tests.tools.peers.rounds import format_heading, format_row
from tests.tools.performance.common import CLUSTERS, SECONDS, format_spread
from tq.bench.capacity import Point, measure_rate
from tq.version import VERSION

RATES = (500, 1_000, 2_000, 3_000, 5_000, 10_000, 20_000)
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


def format_summary(curves: Curves) -> Iterator[str]:
    columns = [_summarize(curve) for curve in curves.values()]
    yield from format_heading([f"Single submissions in tq {VERSION}: median (range)", *curves])
    for label in columns[0]:
        yield format_row([label, *(column[label] for column in columns)])


def _summarize(curve: Curve) -> dict[str, str]:
    rate = find_sustained_rate(curve)
    started = [[point.started_per_second for point in points] for points in curve.values()]
    return {
        "Sustained rate (tasks/s)": f"{rate:,}",
        "Start latency at that rate, p50 (ms)": format_spread([point.start_p50_ms for point in curve[rate]]),
        "Start latency at that rate, p99 (ms)": format_spread([point.start_p99_ms for point in curve[rate]]),
        "Peak rate (tasks started/s)": format_spread(max(started, key=statistics.median)),
    }


def format_curves(curves: Curves) -> Iterator[str]:
    yield from format_heading(["Cluster", "Offered (tasks/s)", *COLUMNS])
    for name, curve in curves.items():
        for rate, points in curve.items():
            cells = [format_spread([getattr(point, field) for point in points]) for field in COLUMNS.values()]
            yield format_row([name, f"{rate:,}", *cells])
