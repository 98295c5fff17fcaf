"""Random durable programs survive a crash at every write, and careless changes. See ``random_programs.py``."""

from __future__ import annotations

import os
from collections import Counter

import pytest

from tests.unit.app.durable.random_programs import LOOPS, Case
from tests.unit.app.steps_rig import Loop

PROGRAMS = 200 if os.environ.get("TQ_LONG") else 6


@pytest.mark.parametrize("is_durable", [True, False], ids=["durable", "plain"])
@pytest.mark.parametrize("loop", LOOPS)
def test_random_programs_never_repeat_a_stored_step(loop: Loop, is_durable: bool) -> None:
    counts: Counter[str] = Counter()
    for seed in range(PROGRAMS if is_durable else PROGRAMS // 2):
        Case(seed, loop, counts, is_durable=is_durable).check()
    assert counts["crashes"]
    assert bool(counts["mutations that paused"]) is is_durable
