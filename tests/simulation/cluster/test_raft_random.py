"""Raft groups under seeded random faults. ``make sim KIND=group`` runs new seeds."""

import os
import subprocess
import sys

from tests.simulation.cluster.raft_scenario import play

SEEDS = 60


def test_short():
    """The group must make progress despite the faults. A run without faults far exceeds these counts."""
    scenarios = [play(seed) for seed in range(SEEDS)]
    assert sum(scenario.group.committed.last_index for scenario in scenarios) > 5 * SEEDS
    assert sum(len(scenario.group.leaders.by_term) for scenario in scenarios) > SEEDS
    assert sum(scenario.group.requests.reads_answered for scenario in scenarios) > 10


def test_same_seed_gives_same_run_in_another_process():
    """SyncObj iterates over sets, whose order differs between processes."""
    code = (
        "from tests.simulation.cluster.group_scenario import GroupScenario\n"
        "scenario = GroupScenario(6)\n"
        "scenario.play(1_500)\n"
        "print(scenario.group.now_ms, scenario.group.network.sent, scenario.group.committed.last_index, *scenario.log)"
    )
    runs = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert runs[0] == runs[1] != ""
