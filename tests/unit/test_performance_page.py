"""The statistics behind the published capacity figures."""

import re
from math import inf

import attrs
import pytest

from tests.tools.peers.common import PERFORMANCE_PAGE, PUBLISHED
from tests.tools.performance import readme
from tests.tools.performance.capacity import Curve, confirm, find_sustained_rate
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


@pytest.mark.parametrize("fault", [{"start_p99_ms": 900}, {"rejected": 1}, {"is_retention_behind": True}])
def test_confirmation_steps_down_from_the_curves_sustained_rate(fault: dict[str, int]) -> None:
    curve, tried = build_curve({500: [9], 1_000: [9], 2_000: [9], 3_000: [900]}), []

    def measure(rate: int) -> Point:
        tried.append(rate)
        return attrs.evolve(curve[rate][0], **(fault if rate > 1_000 else {}))

    assert confirm(curve, measure).rate == 1_000
    assert tried == [2_000, 1_000]


@pytest.mark.parametrize("start_p99_ms", [9, 900])
def test_rates_must_bracket_the_confirmed_rate(start_p99_ms: int) -> None:
    with pytest.raises(ValueError, match="even 500"):
        confirm(build_curve({500: [9]}), lambda rate: Point(rate, rate, 5, 5, start_p99_ms, 0, 0, 0))


@pytest.mark.parametrize(
    ("ratios", "expected"),
    [
        ({"A": "9.00 (8.00–9.50)", "B": "2.00 (1.50–3.00)"}, "2.0 times as fast as B"),
        ({"A": "0.50 (0.40–0.60)", "B": "2.00 (1.50–3.00)"}, "2.0 times as slow as A"),
        ({"A": "3.00 (2.00–4.00)", "Bare consumer": "0.50 (0.40–0.60)"}, "3.0 times as fast as A"),
    ],
)
def test_readme_compares_tq_with_the_best_task_queue(ratios: dict[str, str], expected: str) -> None:
    rows = "".join(f"| tq, one node ÷ {peer} | {ratio} |\n" for peer, ratio in ratios.items())
    page = f"<!-- peers: begin -->\n| Ratio | Speed |\n|---|---|\n{rows}<!-- peers: end -->"
    assert readme.compare(page, readme.Comparison("", ("peers",), "Speed"), "One node") == expected


def test_readme_has_the_figures_of_the_performance_page() -> None:
    table = "\n".join(readme.format_table(PERFORMANCE_PAGE.read_text("utf-8")))
    assert table in readme.README.read_text("utf-8"), "run `python -m tests.tools.performance.readme`"


def test_readme_names_the_versions_of_only_its_own_figures() -> None:
    versions = dict.fromkeys(("summary", "steady", "peers", "clusters on loopback"), "0.10.0")
    versions |= {"backlog on three nodes": "0.9.0", "map": "0.8.0"}
    page = "".join(
        f"<!-- {name}: begin -->\ntq {version}\n<!-- {name}: end -->\n" for name, version in versions.items()
    )
    assert readme.list_measured_versions(page) == ["0.9.0", "0.10.0"]


def test_round_that_fell_behind_stays_in_the_range() -> None:
    assert format_spread([inf, 120, 300]) == "300 (120–∞)"


def test_page_has_exactly_the_tables_that_the_tools_write() -> None:
    marked = re.findall(r"<!-- (.+): begin \(written by make", PERFORMANCE_PAGE.read_text("utf-8"))
    assert sorted(marked) == sorted(["summary", "steady", *PUBLISHED.values()])
