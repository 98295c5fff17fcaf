"""Runs random commands on the state machine and on the reference model, and compares them."""

import os
from collections import Counter
from collections.abc import Sequence

import pytest

from tests.simulation.statemachine.cleanup_generator import CleanupGenerator
from tests.simulation.statemachine.generator import SESSIONS, CommandGenerator
from tests.simulation.statemachine.harness import Harness
from tests.simulation.statemachine.model_formats import needed_format
from tq import limits
from tq.errors import InvalidRequest
from tq.model.enums import Outcome
from tq.statemachine import commands as c
from tq.statemachine.decode import decode, to_array
from tq.statemachine.results import ApplyResult
from tq.store.txn import ReadTxn

LONG = bool(os.environ.get("TQ_LONG"))
ENTRIES = 200
DRAINED_EVERY = 100
CHECKED_EVERY = 5 if LONG else 40  # Responses are compared immediately.
SMALL = {"MAILBOX_SIGNALS_MAX": 3, "STEP_LOG_ROWS_MAX": 6, "RESERVE_ROWS": 2, "TASK_VALUES_MAX": 2}
UNMODELLED_OUTCOMES = {Outcome.FOLLOW}  # test_everything.py checks delegation against invariants.


class Nodes(Harness):
    """A harness that also counts the commands and outcomes, and checks that older formats reject newer outcomes."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: Counter[str] = Counter()

    @property
    def txn(self) -> ReadTxn:
        return self.store.txn

    def apply_at(self, now_ms: int, commands: Sequence[c.Command], *, is_restarted: bool = False) -> ApplyResult:
        for command in commands:
            if type(command) is c.Report and (format_ := needed_format(command)) > 1:
                assert isinstance(decode(to_array(command), format_ - 1), InvalidRequest), f"the format of {command}"
            self.seen[command.OP.name] += 1
            if isinstance(command, c.Audited):
                self.seen[c.Op(command.command[0]).name] += 1
            self.seen.update(f"{Outcome(item[2])!r}" for item in (command.items if type(command) is c.Report else ()))
        if is_restarted:
            self.restart()
        self.time_ms = now_ms
        # The model receives the sizes of tasks before each entry, so the size limit is enforced in its own entry.
        purges = [one for one in commands if isinstance(one, c.Advance) and one.kind == c.Timer.RETENTION]
        if purges and (self.model.retention.size_limit or c.FinishedBytesSet in map(type, commands)):
            self.apply(purges)
            commands = [command for command in commands if command not in purges]
        applied = self.apply(commands)
        if self.index % CHECKED_EVERY == 0:
            self.check()
        return applied


class ModelledGenerator(CommandGenerator):
    outcomes = tuple(outcome for outcome in Outcome if outcome not in UNMODELLED_OUTCOMES)


class ModelledCleanupGenerator(ModelledGenerator, CleanupGenerator):
    pass


def run(seed: int, kind: type[CommandGenerator] = ModelledGenerator) -> Nodes:
    nodes = Nodes()
    with pytest.MonkeyPatch.context() as monkeypatch:
        for name, value in SMALL.items() if seed % 4 == 3 else ():
            monkeypatch.setattr(limits, name, value)
        generator = kind(seed, nodes, is_durable=seed % 3 != 0, has_limits=seed % 8 >= 6)
        for number in range(1, ENTRIES + 1):
            generator.entry()
            if number % DRAINED_EVERY == 0:
                nodes.check()
                generator.drain()
                generator.open(SESSIONS)
        nodes.check()
    return nodes
