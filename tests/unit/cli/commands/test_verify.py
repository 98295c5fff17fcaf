"""Tests for the output and exit code of ``tq verify``. The simulator's own tests cover the runs."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
import structlog

from tests.unit.cli.fake import FakeClient, run
from tests.unit.sim.fake_scenario import FakeScenario
from tq.sim import verify


@pytest.fixture(autouse=True)
def logs_as_before() -> Iterator[None]:
    before = structlog.get_config()
    yield
    structlog.configure(**before)


@pytest.fixture
def simulated_runs(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """Replace the simulator with instant fake runs. Seed 13 violates a guarantee, and seed 99 is interrupted."""
    seen: list[tuple[int, int]] = []

    def play(seed: int, size: int) -> Any:
        seen.append((seed, size))
        if seed == 13:
            error = AssertionError("lost: 0192: accepted by c1 in index 7, unknown at the end")
            error.add_note("it ended at 8000 ms, after")
            error.add_note("120 kill (n1)\n130 heal (n2)")
            raise error
        if seed == 99:
            raise KeyboardInterrupt
        return FakeScenario()

    monkeypatch.setattr(verify, "play", play)
    return seen


def test_passing_runs_print_a_summary(simulated_runs: list[tuple[int, int]]) -> None:
    result = run(FakeClient(), "verify", "--seed", "1", "--runs", "3", "--nodes", "5")
    assert simulated_runs == [(1, 5), (2, 5), (3, 5)]
    assert result.exit_code == 0
    assert "runs      3 clusters of 5 nodes, seeds 1 to 3, in " in result.stdout
    assert "work      300 tasks submitted, 3,000 responses, 150 events received" in result.stdout
    assert "faults    6 kill, 3 power loss" in result.stdout
    assert "verdict   passed" in result.stdout
    assert result.stdout.endswith("repeat    tq verify --seed 1 --runs 3 --nodes 5\n")
    assert all(check in result.stdout for check in verify.CHECKS)


def test_violation_prints_the_seed_and_exits_with_1(simulated_runs: list[tuple[int, int]]) -> None:
    result = run(FakeClient(), "verify", "--seed", "12", "--runs", "9")
    assert simulated_runs == [(12, 3), (13, 3)], "the run stops at the first violation"
    assert result.exit_code == 1
    assert "verdict   FAILED with seed 13:" in result.stdout
    assert "lost: 0192: accepted by c1 in index 7" in result.stdout
    assert "130 heal (n2)" in result.stdout
    assert result.stdout.endswith("repeat    tq verify --seed 13 --runs 1 --nodes 3\n")


def test_json_output(simulated_runs: list[tuple[int, int]]) -> None:
    document = json.loads(run(FakeClient(), "verify", "--seed", "1", "--runs", "2", "-o", "json").stdout)
    assert (document["verdict"], document["seeds"], document["tasks"], document["failure"]) == (
        "kept",
        {"first": 1, "runs": 2},
        200,
        None,
    )
    result = run(FakeClient(), "verify", "--seed", "13", "-o", "json")
    broken = json.loads(result.stdout)
    assert (result.exit_code, broken["verdict"], broken["failure"]["seed"]) == (1, "broken", 13)
    assert broken["failure"]["repeat"] == "tq verify --seed 13 --runs 1 --nodes 3"


def test_minutes_option_runs_consecutive_seeds_from_the_clock(simulated_runs: list[tuple[int, int]]) -> None:
    assert run(FakeClient(), "verify", "--minutes", "0.01").exit_code == 0
    assert len(simulated_runs) > 1
    assert simulated_runs[0][0] > 1_700_000_000_000
    assert [seed for seed, _nodes in simulated_runs] == list(
        range(simulated_runs[0][0], simulated_runs[0][0] + len(simulated_runs))
    )


def test_ctrl_c_reports_the_finished_runs(simulated_runs: list[tuple[int, int]]) -> None:
    result = run(FakeClient(), "verify", "--seed", "97")
    assert result.exit_code == 130
    assert "2 clusters of 3 nodes, seeds 97 to 98" in result.stdout


def test_progress_is_shown_only_on_a_terminal(simulated_runs: list[tuple[int, int]]) -> None:
    args = ["verify", "--seed", "1", "--runs", "2"]
    assert (
        run(FakeClient(), *args, terminal=True).stderr == "\r1 runs, 100 tasks, 3 faults\r2 runs, 200 tasks, 6 faults\n"
    )
    assert run(FakeClient(), *args).stderr == ""


@pytest.mark.parametrize(
    "args", [["--nodes", "2"], ["--runs", "1", "--minutes", "1"], ["--runs", "0"], ["--seed", "-1"], ["--minutes", "0"]]
)
def test_invalid_usage_exits_with_2(args: list[str], simulated_runs: list[tuple[int, int]]) -> None:
    assert run(FakeClient(), "verify", *args).exit_code == 2
    assert simulated_runs == []
