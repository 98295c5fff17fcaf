"""The statistics behind the published capacity figures."""

from __future__ import annotations

from math import inf

import pytest

from tests.tools.performance.capacity import Curve, find_sustained_rate
from tests.tools.performance.common import format_spread
from tq.bench.capacity import Point


def build_curve(start_p99_ms: dict[int, list[float]]) -> Curve:
    return {rate: [Point(rate, rate, 5, 5, ms, 0, 0, 0) for ms in rounds] for rate, rounds in start_p99_ms.items()}


def test_sustained_rate_needs_most_rounds_at_every_lower_rate_too() -> None:
    curve = build_curve({500: [9, 9, 9], 1_000: [9, 900, 9], 2_000: [9, 900, inf], 3_000: [9, 9, 9]})
    assert find_sustained_rate(curve) == 1_000


def test_half_of_the_rounds_sustain_nothing() -> None:
    with pytest.raises(ValueError, match="500"):
        find_sustained_rate(build_curve({500: [9, 900]}))


def test_round_that_fell_behind_stays_in_the_range() -> None:
    assert format_spread([inf, 120, 300]) == "300 (120–∞)"
