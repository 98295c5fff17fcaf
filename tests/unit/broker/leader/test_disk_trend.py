"""Tests for the forecast of when the disk will be full."""

import pytest

from tq.broker.leader.disk_watch import SAMPLE_INTERVAL_MS, SAMPLES_MIN, DiskTrend

GIB = 1 << 30
DAY_MS = 86_400_000


def noted(free_bytes, count=SAMPLES_MIN):
    trend = DiskTrend()
    for number in range(count):
        trend.add_sample(number * SAMPLE_INTERVAL_MS, free_bytes(number * SAMPLE_INTERVAL_MS))
        trend.add_sample(number * SAMPLE_INTERVAL_MS + 1, 0)  # An immediate second sample is ignored.
    return trend


def test_forecast_extrapolates_the_current_rate():
    trend = noted(lambda ms: 40 * GIB - GIB * ms // DAY_MS)
    assert trend.full_in_ms(0) == pytest.approx(40 * DAY_MS, rel=0.001)
    assert trend.full_in_ms(10 * DAY_MS) == pytest.approx(30 * DAY_MS, rel=0.001)
    assert trend.full_in_ms(50 * DAY_MS) == 0


def test_no_forecast_for_a_disk_that_is_not_filling():
    assert noted(lambda ms: 40 * GIB).full_in_ms(0) is None
    assert noted(lambda ms: 40 * GIB + ms).full_in_ms(0) is None
    assert noted(lambda ms: 400 * GIB - GIB * ms // DAY_MS).full_in_ms(0) is None, "in more than a year"


def test_no_forecast_shortly_after_startup():
    assert noted(lambda ms: 40 * GIB - 100 * ms, SAMPLES_MIN - 1).full_in_ms(0) is None
