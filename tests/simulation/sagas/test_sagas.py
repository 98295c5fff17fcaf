"""A few seeds of the saga simulation. ``python -m tests.simulation.sagas`` runs more."""

import pytest

from tests.simulation.sagas.scenario import run
from tq.calls.definition import Definition


@pytest.mark.parametrize("seed", range(2))
def test_unsuccessful_saga_finishes_after_its_cleanup(seed):
    violations, counts = run(seed)
    assert counts["delete"]
    assert counts["unlock"]
    assert counts["seen paused"]
    assert violations == []


def test_invariant_is_violated_without_the_option(monkeypatch):
    monkeypatch.setattr(Definition, "check_options", lambda *_args: None)  # It rejects the saga's order key.
    violations, _counts = run(0, wait_for_cleanup=False)
    assert {rule for rule, _description in violations} >= {"outlived", "overlap"}
