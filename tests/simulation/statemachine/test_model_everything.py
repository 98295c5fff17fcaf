"""Compares the state machine with the reference model on random combinations of all commands.

``TQ_LONG=1`` runs many more seeds, and compares the full state more often.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest

from tests.simulation.statemachine.generator import QUEUES, SESSIONS, TYPES, CommandGenerator
from tests.simulation.statemachine.model_fallbacks import ARGUMENT_ERROR
from tests.simulation.statemachine.model_formats import FORMAT_BY_COMMAND, UNMODELLED
from tests.simulation.statemachine.modelled_runs import LONG, ModelledCleanupGenerator, ModelledGenerator, Nodes, run
from tq.model.enums import FALLBACK_MARK, Feature, Outcome
from tq.model.named_limits import TASK_CHARGE, Settlement
from tq.statemachine import commands as c
from tq.statemachine.tasks.task import Task

SEEDS_PER_TEST = 8
FIRST_SEEDS = range(0, 66 if LONG else 1, SEEDS_PER_TEST)
FALLBACKS = [f"fallback-{number}".encode().ljust(16, b"\0") for number in range(2)]


def test_every_command_starts_in_the_format_of_the_model() -> None:
    assert {cls.__name__: cls.SINCE for cls in c.COMMANDS.values()} == FORMAT_BY_COMMAND


@pytest.mark.parametrize("first_seed", FIRST_SEEDS)
def test_every_command_matches_the_model(first_seed: int) -> None:
    seen: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + SEEDS_PER_TEST):
        print("seed", seed)
        seen += run(seed).seen
    if first_seed == 0:  # Other seeds may lack a rare command by chance.
        expected = [*[op.name for op in c.Op if op not in UNMODELLED], *map(repr, ModelledGenerator.outcomes)]
        assert [name for name in expected if not seen[name]] == [], "add these to generator.py and to the model"


@pytest.mark.parametrize("seed", range(64) if LONG else (1, 2, 14))
def test_cleanup_matches_the_model(seed: int) -> None:
    run(seed, ModelledCleanupGenerator)


class FallbackGenerator(ModelledGenerator):
    """A generator with one regular worker and two fallback workers, all of which run durable tasks."""

    def open(self, sessions: Sequence[bytes]) -> None:
        marks = {session: [FALLBACK_MARK] for session in FALLBACKS}
        self.apply(*[c.SessionOpen(id, "w", [*TYPES, *Feature, *marks.get(id, ())], QUEUES) for id in sessions])
        self.apply(*[c.AppDeclare(id, "shop", [], TYPES[:1]) for id in sessions])

    def declare_manifest(self) -> c.Command:
        """Declare nothing, because the model assumes that no deploy withdraws a type."""
        return self.report()

    def outcome(self, task: Task) -> tuple[int, Any]:
        """Often reject the task's arguments, in either of the ways that a worker has."""
        if not self.one_in(4):
            return super().outcome(task)
        if self.one_in(2):
            return int(Outcome.FAIL), [[ARGUMENT_ERROR, "m", "t"], True, None]
        settlement = Settlement(task.id, task.fence, TASK_CHARGE, [], False, None, ARGUMENT_ERROR)
        self.apply(c.LimitsSettle([settlement.to_wire()]))
        return int(Outcome.SNOOZE), 1_000


def test_handovers_match_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{CommandGenerator.__module__}.SESSIONS", [SESSIONS[0], *FALLBACKS])
    seen: Counter[tuple[int, bool]] = Counter()
    for seed in range(40 if LONG else 2):
        print("seed", seed)
        nodes = Nodes()
        commands = FallbackGenerator(seed, nodes, is_durable=True)
        for _ in range(250):
            commands.entry()
            seen.update((task.handovers, bool(task.step_log)) for task in nodes.model.tasks.values())
        nodes.check()
        commands.drain()
        nodes.check()
    assert seen.keys() >= {(1, False), (2, False), (1, True), (2, True)}
