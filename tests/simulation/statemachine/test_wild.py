"""What a log of an older format leads to does not change."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.statemachine import wild, woven

WANTED, WOVEN = ((Path(__file__).parent / f"{name}_states.txt").read_text().splitlines() for name in ("wild", "woven"))


@pytest.mark.parametrize("seed", wild.SEEDS)
def test_a_log_of_an_old_format_leads_where_it_always_did(seed: int) -> None:
    assert wild.replay_digests(seed) == WANTED[seed].split()


@pytest.mark.parametrize("seed", woven.SEEDS)
def test_so_does_one_with_workflows(seed: int) -> None:
    assert wild.replay_digests(seed, woven.WorkflowLogGenerator) == WOVEN[seed].split()


def test_there_is_a_line_for_each_seed() -> None:
    assert (len(WANTED), len(WOVEN)) == (len(wild.SEEDS), len(woven.SEEDS))
