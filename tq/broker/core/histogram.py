"""A latency histogram with fixed buckets, in the cumulative form that Prometheus uses."""

from bisect import bisect_left
from typing import Final

from tq.model.status import HistogramValues

BOUNDS_S: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0)


class Histogram:
    """A histogram of durations in seconds, with the fixed buckets in ``BOUNDS_S``."""

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS_S) + 1)
        self._sum_s = 0.0

    def observe(self, seconds: float) -> None:
        self._counts[bisect_left(BOUNDS_S, seconds)] += 1
        self._sum_s += seconds

    def as_dict(self) -> HistogramValues:
        """Return the count, the sum and the cumulative ``[upper limit in seconds, count]`` buckets.

        The last limit is None.
        """
        total = 0
        buckets: list[list[float | None]] = []
        for bound_s, count in zip((*BOUNDS_S, None), self._counts, strict=True):
            total += count
            buckets.append([bound_s, total])
        return {"count": total, "sum": self._sum_s, "buckets": buckets}
