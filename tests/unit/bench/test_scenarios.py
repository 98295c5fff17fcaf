"""Tests for the benchmark scenarios that need no real cluster."""

import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest

from tests.tools.bench import apply_cost
from tests.tools.bench.scenarios import SCENARIOS as INTERNAL_SCENARIOS
from tq.bench import scenarios
from tq.bench.scenarios import FULL, QUICK, SCENARIOS, sum_rates
from tq.bench.testbed import LoadResult
from tq.system import RealClock

PAGE = Path(__file__).resolve().parents[3] / "docs" / "internals" / "benchmarks.md"


def test_every_scenario_is_documented() -> None:
    rows = re.findall(r"^\| (\w.*?) \|", PAGE.read_text("utf-8"), re.M)
    assert {*SCENARIOS, *INTERNAL_SCENARIOS} <= {name for row in rows for name in row.split(", ")}


def test_every_scenario_has_a_docstring() -> None:
    assert all(inspect.getdoc(scenario) for scenario in (SCENARIOS | INTERNAL_SCENARIOS).values())


def test_failover_is_skipped_on_a_single_node() -> None:
    (line,) = SCENARIOS["S7"](QUICK)
    assert line.value is None
    assert line.meets_budget is None
    assert "--nodes 3" in line.note


def test_tls_scenario_names_the_missing_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scenarios, "can_make_certificates", lambda: False)
    (line,) = SCENARIOS["tls"](QUICK)
    assert line.value is None
    assert "pip install cryptography" in line.note


def test_failover_is_measured_with_both_profiles(monkeypatch: pytest.MonkeyPatch) -> None:
    times = {"default": [900.0, 2_100.0, 800.0], "fast": [200.0, 100.0, 300.0]}
    requests: list[tuple[int, int]] = []

    def pauses_ms(nodes: int, profile: str, kills: int) -> Iterator[float]:
        requests.append((nodes, kills))
        yield from times[profile]

    monkeypatch.setattr(scenarios, "measure_failovers_ms", pauses_ms)
    lines = list(SCENARIOS["S7"](attrs.evolve(FULL, nodes=3)))
    assert [line.value for line in lines] == [900, 2_100, 200, 300]
    assert lines[0].note == "800 900 2100"
    assert requests == [(3, 20), (3, 20)]


def test_all_cluster_sizes_share_one_target() -> None:
    scales = [attrs.evolve(QUICK, nodes=nodes) for nodes in (1, 3, 5)]
    assert [scale.pick_target(single_node=2, cluster=1) for scale in scales] == [2, 1, 1]


def test_rates_of_generators_are_summed() -> None:
    assert sum_rates([LoadResult(100, 2, 1, 0, 0, 0), LoadResult(300, 2, 1, 0, 0, 0)]) == 200


def test_quick_scale_is_smaller_than_full() -> None:
    assert QUICK.seconds < FULL.seconds
    assert QUICK.work_seconds < FULL.work_seconds
    assert QUICK.backlog_tasks < FULL.backlog_tasks
    assert QUICK.kills < FULL.kills
    assert max(QUICK.memory_backlogs) < max(FULL.memory_backlogs)


def test_apply_measures_three_kinds_of_entries_on_each_store() -> None:
    with apply_cost.open_stores() as stores:
        for store in stores.values():
            figures = apply_cost.measure_best(apply_cost.ApplyBenchmark(store, RealClock().monotonic_s), 200)
            assert set(figures) >= {"submit", "claim", "report"}
            assert all(figure > 0 for figure in figures.values())


@pytest.mark.parametrize("scenario", ["apply"])
def test_apply_scenario_yields_a_measurement(scenario: str) -> None:
    (line,) = INTERNAL_SCENARIOS[scenario](QUICK)
    assert line.scenario == scenario
    assert line.value is not None
    assert line.value > 0
