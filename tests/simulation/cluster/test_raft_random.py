"""Raft groups under seeded random faults. ``make sim KIND=group`` runs new seeds."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.simulation.cluster.weather import Weather

SEEDS = 60
STORY_MS = 3_000


def play(seed: int) -> Weather:
    weather = Weather(seed)
    try:
        weather.play(STORY_MS)
    except BaseException as error:
        error.add_note(
            f"seed {seed}: make sim KIND=group SEED={seed} RUNS=1 reproduces it. The last faults were:\n"
            + "\n".join(weather.log[-30:])
        )
        raise
    return weather


def test_short():
    """The group must make progress despite the faults. A run without faults far exceeds these counts."""
    scenarios = [play(seed) for seed in range(SEEDS)]
    assert sum(scenario.group.committed.last_index for scenario in scenarios) > 5 * SEEDS
    assert sum(len(scenario.group.leaders.by_term) for scenario in scenarios) > SEEDS
    assert sum(scenario.group.promises.reads_answered for scenario in scenarios) > 10


def test_same_seed_gives_same_run_in_another_process():
    """SyncObj iterates over sets, whose order differs between processes."""
    code = (
        "from tests.simulation.cluster.weather import Weather\n"
        "weather = Weather(6)\n"
        "weather.play(1_500)\n"
        "print(weather.group.now_ms, weather.group.network.sent, weather.group.committed.last_index, *weather.log)"
    )
    runs = [
        subprocess.run(
            [sys.executable, "-c", code], env={**os.environ, "PYTHONHASHSEED": seed}, capture_output=True, text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    ]  # fmt: skip
    assert runs[0] == runs[1] != ""
