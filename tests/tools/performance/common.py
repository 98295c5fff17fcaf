"""The clusters that the performance page compares, and the format of its figures."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

from tq.bench.measurements import format_figure

CLUSTERS = {"One node": 1, "Three nodes": 3}
SECONDS = 3.0


def format_spread(values: Sequence[float]) -> str:
    """Return the median and the range of the rounds' values."""
    median, low, high = (
        "∞" if value == math.inf else format_figure(value)
        for value in (statistics.median(values), min(values), max(values))
    )
    return "∞" if low == "∞" else f"{median} ({low}–{high})"
