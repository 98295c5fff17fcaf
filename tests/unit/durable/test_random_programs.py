"""Random durable programs survive crashes and careless deployments. See ``random_programs/checks.py``."""

import os
from collections import Counter

import pytest

from tests.unit.durable.random_programs.case import Case, Counts

pytestmark = [pytest.mark.usefixtures("unchecked_histories"), pytest.mark.slow]
SCALE = 20 if os.environ.get("TQ_LONG") else 1
VARIANTS = 12  # This many consecutive seeds cover each loop with each decorator.


def test_random_programs_survive_a_crash_at_every_write() -> None:
    counts: Counts = Counter()
    for seed in range(VARIANTS * SCALE):
        Case(seed, counts).check(crashes_at_every_write=True)
    assert counts["runs", "crashed"]


def test_random_programs_survive_random_crashes_and_deployments() -> None:
    counts: Counts = Counter()
    for seed in range(10 * VARIANTS * SCALE):
        Case(seed, counts).check(crashes_at_every_write=False)
    assert all(counts["runs", end] for end in ("continued", "crashed", "failed", "paused", "suspended"))
    assert all(counts["rows", kind] for kind in ("cut", "retry", "signal", "sleep", "tasks", "try"))
