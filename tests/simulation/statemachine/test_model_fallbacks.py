"""Compares the state machine with the reference model while fallback workers come and go."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import pytest

from tests.simulation.statemachine import generator
from tests.simulation.statemachine.generator import QUEUES, SESSIONS, TYPES
from tests.simulation.statemachine.test_model_everything import LONG, ModelledGenerator, Nodes
from tq.model.enums import FALLBACK_MARK, Feature
from tq.statemachine import commands as c

FALLBACKS = [f"fallback-{number}".encode().ljust(16, b"\0") for number in range(2)]
ENTRIES = 250


class FallbackGenerator(ModelledGenerator):
    """A generator with one regular worker and two fallback workers, all of which run durable tasks."""

    def open(self, sessions: Sequence[bytes]) -> None:
        marks = {session: [FALLBACK_MARK] for session in FALLBACKS}
        self.apply(*[c.SessionOpen(id, "w", [*TYPES, *Feature, *marks.get(id, ())], QUEUES) for id in sessions])


@pytest.mark.parametrize("seeds", [range(40 if LONG else 2)])
def test_handovers_match_the_model(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(generator, "SESSIONS", [SESSIONS[0], *FALLBACKS])
    seen: Counter[int] = Counter()
    for seed in seeds:
        print("seed", seed)
        nodes = Nodes()
        commands = FallbackGenerator(seed, nodes, is_durable=True)
        for _ in range(ENTRIES):
            commands.entry()
            seen.update(task.handovers for task in nodes.model.tasks.values())
        nodes.check()
        commands.drain()
        nodes.check()
    assert seen[1]
    assert seen[2]
