"""Benchmark results, and the statistics and formatting for them."""

import math
from collections.abc import Sequence

import attrs


@attrs.frozen
class Measurement:
    """One benchmark result. The field names appear in ``tq bench --json``.

    Attributes:
        what: The label.
        value: The result in ``unit``, or None if it was not measured. ``note`` then gives the reason.
        budget: The target, or None if there is none.
        better: Whether a ``higher`` or ``lower`` value is better.
        others: The percentage of all cores that other processes used during the measurement.
        is_headline: Whether the result is included in the table that ``--output`` writes.
        without: The baseline, measured without the feature under test.
    """

    scenario: str
    what: str
    value: float | None
    unit: str
    budget: float | None
    better: str  # "higher" | "lower"
    note: str = ""
    others: float | None = None
    is_headline: bool = False
    without: float | None = None

    @property
    def meets_budget(self) -> bool | None:
        """Whether the target was met, or None if there is no target or no value."""
        if self.budget is None or self.value is None:
            return None
        return self.value >= self.budget if self.better == "higher" else self.value <= self.budget


@attrs.frozen
class LatencySummary:
    count: int
    p50_ms: float
    p99_ms: float
    max_ms: float


def summarize_latencies(seconds: Sequence[float]) -> LatencySummary:
    """Return the nearest-rank percentiles of durations in seconds. Raises ``ValueError`` if there are none."""
    if not seconds:
        raise ValueError("nothing was measured")
    ordered = sorted(seconds)
    return LatencySummary(
        len(ordered), get_percentile(ordered, 0.50) * 1e3, get_percentile(ordered, 0.99) * 1e3, ordered[-1] * 1e3
    )


def get_percentile(ordered: Sequence[float], share: float) -> float:
    """Return the smallest value that is greater than or equal to at least ``share`` of the sorted values."""
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]


def format_figure(value: float) -> str:
    """Format a value with about three significant digits, such as 43,300, 62.1 or 0.33."""
    if value >= 1_000:
        digits = 3 - len(str(int(value)))
        return f"{round(value, digits):,.0f}"
    if value >= 100:
        return f"{value:.0f}"
    if value >= 10:
        return f"{value:.1f}"
    return f"{value:.2f}"
