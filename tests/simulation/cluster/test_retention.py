"""The simulator's retention phase purges tasks, and notices a tombstone that is missing."""

import pytest

from tq.sim.checkers.violation import InvariantViolation
from tq.sim.scenario import play
from tq.statemachine.tasks import tombstones

SEED, DURATION_MS = 1, 3_000


def test_scenario_purges_tasks_and_expires_their_tombstones() -> None:
    assert play(SEED, DURATION_MS).purged_count > 0


def test_scenario_detects_a_purge_without_a_tombstone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "_insert", lambda *_: None)
    with pytest.raises(InvariantViolation, match="during retention"):
        play(SEED, DURATION_MS)
