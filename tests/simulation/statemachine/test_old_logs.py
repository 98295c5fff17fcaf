"""Logs in older formats still produce exactly the same state."""

from pathlib import Path

import pytest

from tests.simulation.statemachine import old_logs, old_workflow_logs

FORMAT_2_DIGESTS, FORMAT_3_DIGESTS = (
    (Path(__file__).parent / f"{name}_states.txt").read_text().splitlines()
    for name in ("old_logs", "old_workflow_logs")
)


@pytest.mark.parametrize("seed", old_logs.SEEDS)
def test_old_format_log_produces_recorded_state(seed: int) -> None:
    assert old_logs.replay_digests(seed) == FORMAT_2_DIGESTS[seed].split()


@pytest.mark.parametrize("seed", old_workflow_logs.SEEDS)
def test_old_workflow_log_produces_recorded_state(seed: int) -> None:
    assert old_logs.replay_digests(seed, old_workflow_logs.WorkflowLogGenerator) == FORMAT_3_DIGESTS[seed].split()


def test_every_seed_has_recorded_digests() -> None:
    assert (len(FORMAT_2_DIGESTS), len(FORMAT_3_DIGESTS)) == (len(old_logs.SEEDS), len(old_workflow_logs.SEEDS))
