"""The summary of the capacity curve."""

from math import inf

from tq.bench.capacity import Point, summarize

SUSTAINED = Point(1_000, 990, 10, 5, 20, rejected=0, elections=0, expired_leases=0)
SLOW = Point(4_000, 3_900, 40, 200, 500, rejected=0, elections=0, expired_leases=0)
OVERLOADED = Point(16_000, 2_500, inf, inf, inf, rejected=0, elections=1, expired_leases=0)


def test_peak_and_sustained_rate_precede_the_curve() -> None:
    assert [row.value for row in summarize([SUSTAINED, SLOW, OVERLOADED])] == [3_900, 1_000, 990, 3_900, 2_500]


def test_overloaded_cluster_has_no_sustained_rate() -> None:
    assert [row.value for row in summarize([OVERLOADED])] == [2_500, None, 2_500]
