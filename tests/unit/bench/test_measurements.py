"""Tests for benchmark statistics and formatting."""

import pytest

from tq.bench.measurements import Measurement, format_figure, get_percentile, summarize_latencies


def test_percentiles_use_the_nearest_rank() -> None:
    times = [number / 1000 for number in range(1, 101)]
    measured = summarize_latencies(times[::-1])
    assert (measured.count, measured.p50_ms, measured.p99_ms, measured.max_ms) == (100, 50, 99, 100)
    assert summarize_latencies([0.5]).p99_ms == 500
    assert get_percentile([1, 2], 0.5) == 1
    assert get_percentile([1, 2], 0.51) == 2


def test_summarizing_no_samples_is_an_error() -> None:
    with pytest.raises(ValueError, match="nothing"):
        summarize_latencies([])


@pytest.mark.parametrize(
    ("value", "text"),
    [(43_287, "43,300"), (1_000, "1,000"), (999, "999"), (62.13, "62.1"), (0.333, "0.33"), (329_900, "330,000")],
)
def test_figures_have_three_significant_digits(value: float, text: str) -> None:
    assert format_figure(value) == text


def test_meets_budget_depends_on_the_better_direction() -> None:
    assert Measurement("S", "w", 10, "/s", 10, "higher").meets_budget is True
    assert Measurement("S", "w", 9, "/s", 10, "higher").meets_budget is False
    assert Measurement("S", "w", 9, "ms", 10, "lower").meets_budget is True
    assert Measurement("S", "w", 11, "ms", 10, "lower").meets_budget is False
    assert Measurement("S", "w", 11, "ms", None, "lower").meets_budget is None
