"""Logarithmic histograms of durations, whose percentiles are accurate to about 10%.

Nodes of different versions exchange these histograms, so the bucket boundaries must not change.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from typing import Final

BUCKETS_PER_DOUBLING: Final = 4

DurationHistogram = Counter[int]
"""The number of tasks in each bucket."""


def bucket_of(duration_ms: int) -> int:
    """Return a duration's bucket. Bucket 0 is for durations below one millisecond."""
    return 0 if duration_ms < 1 else 1 + round(math.log2(duration_ms) * BUCKETS_PER_DOUBLING)


def percentile_ms(histogram: DurationHistogram, percent: int) -> int:
    """Return the duration that ``percent`` percent of the tasks did not exceed, or 0 if the histogram is empty.

    The result is approximate, because it is the duration in the middle of the bucket that contains the percentile.
    """
    # The number of tasks below the percentile, multiplied by 100 to keep it an integer.
    remaining = percent * histogram.total()
    for bucket in sorted(histogram):
        remaining -= 100 * histogram[bucket]
        if remaining <= 0:
            # This is the inverse of ``bucket_of``. Bucket 0 holds the durations below one millisecond.
            return round(2 ** ((bucket - 1) / BUCKETS_PER_DOUBLING)) if bucket else 0
    return 0


def add_up(histograms: Iterable[DurationHistogram]) -> DurationHistogram:
    total: DurationHistogram = Counter()
    for histogram in histograms:
        total.update(histogram)
    return total


def to_pairs(histogram: DurationHistogram) -> list[list[int]]:
    """Return ``[bucket, count]`` pairs, because messages between nodes cannot contain maps with integer keys."""
    return [[bucket, count] for bucket, count in histogram.items()]


def from_pairs(pairs: Iterable[tuple[int, int]]) -> DurationHistogram:
    return Counter(dict(pairs))
