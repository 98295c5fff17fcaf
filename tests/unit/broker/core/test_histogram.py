"""Tests for the latency histogram."""

from tq.broker.core.histogram import BOUNDS_S, Histogram


def test_buckets_are_cumulative_and_inclusive() -> None:
    histogram = Histogram()
    for seconds in (0.0, 0.0005, 0.0006, 30.0, 31.0):
        histogram.observe(seconds)
    actual = histogram.as_dict()
    assert [bound for bound, _ in actual["buckets"]] == [*BOUNDS_S, None]
    counts = dict(actual["buckets"])
    assert (counts[0.0005], counts[0.001], counts[10.0], counts[30.0], counts[None]) == (2, 3, 3, 4, 5)
    assert (actual["count"], actual["sum"]) == (5, 0.0005 + 0.0006 + 30.0 + 31.0)


def test_empty_histogram() -> None:
    actual = Histogram().as_dict()
    assert {count for _, count in actual["buckets"]} == {0}
    assert (actual["count"], actual["sum"]) == (0, 0)
