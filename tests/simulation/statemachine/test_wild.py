"""Logs in older formats still produce exactly the same state."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.statemachine import wild, woven

WANTED, WOVEN = ((Path(__file__).parent / f"{name}_states.txt").read_text().splitlines() for name in ("wild", "woven"))


@pytest.mark.parametrize("seed", wild.SEEDS)
def test_old_format_log_produces_recorded_state(seed: int) -> None:
    assert wild.replay_digests(seed) == WANTED[seed].split()


@pytest.mark.parametrize("seed", woven.SEEDS)
def test_old_workflow_log_produces_recorded_state(seed: int) -> None:
    assert wild.replay_digests(seed, woven.WorkflowLogGenerator) == WOVEN[seed].split()


def test_every_seed_has_recorded_digests() -> None:
    assert (len(WANTED), len(WOVEN)) == (len(wild.SEEDS), len(woven.SEEDS))
