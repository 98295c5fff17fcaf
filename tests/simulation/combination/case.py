"""A choice of rows from the tables, and the runs that check it."""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import NamedTuple

from tests.simulation.combination import oracle
from tests.simulation.combination.circumstances import CIRCUMSTANCES, compose
from tests.simulation.combination.driver import Driver, Stuck
from tests.simulation.combination.journal import Journal
from tests.simulation.combination.operations import OPERATIONS
from tests.simulation.combination.oracle import Trace
from tests.simulation.combination.program import name_slots
from tests.simulation.combination.rules import Excluded, Pauses, Shared, find_allowances
from tests.simulation.combination.stages import Stages
from tests.simulation.combination.triggers import Selection, Triggers, each_point
from tests.support.unchecked_histories import beginning_unchecked_histories


@dataclass(frozen=True)
class Case:
    operations: tuple[str, ...]
    circumstances: tuple[str, ...] = ()

    @classmethod
    def of(cls, rows: list[str]) -> Case:
        return cls(tuple(row for row in rows if row in OPERATIONS), tuple(row for row in rows if row in CIRCUMSTANCES))

    def __str__(self) -> str:
        return " ".join(self.rows)

    @property
    def rows(self) -> list[str]:
        return [*self.operations, *self.circumstances]

    @property
    def is_checkable(self) -> bool:
        return bool(self.operations and compose(self.circumstances)) and not find_allowances(self.rows, Excluded)


class Failure(NamedTuple):
    """A difference from the plain run. ``symptom`` contains no IDs, so that equal failures can be grouped."""

    symptom: str
    case: Case
    triggers: str

    @property
    def command(self) -> str:
        return f"python -m tests.simulation.combination {self.case}" + (self.triggers and f"  # {self.triggers}")

    def __str__(self) -> str:
        return f"{self.symptom}\n    {self.command}"


class Checker:
    """Runs cases, and keeps each operation's plain run to compare them with."""

    def __init__(self, stages: Stages) -> None:
        self.run_count = 0
        self._stages = stages
        self._triggers = Triggers()
        self._plain: dict[str, Trace] = {}

    def check(self, case: Case, select: Selection = each_point) -> list[Failure]:
        """Run the case with its faults at the selected points, and return the first failure with each symptom."""
        plain = {operation: self.run_plain(operation) for operation in case.operations}
        for operation, trace in plain.items():
            if trace.error:
                return [Failure(f"the plain run raised {generalize(trace.error)}", Case((operation,)), "")]
        failures: dict[str, Failure] = {}
        for _ in self._triggers.sweep(select, {}):
            try:
                symptoms = list(self._compare(case, self._run(case), plain))
            except Stuck as error:
                symptoms = [str(error)]
            except Exception as error:  # noqa: BLE001  # The error is reported as a failure.
                symptoms = [f"the driver received {type(error).__name__}: {error}"]
            for symptom in map(generalize, symptoms):
                failures.setdefault(symptom, Failure(symptom, case, str(self._triggers)))
        return list(failures.values())

    def run_plain(self, operation: str) -> Trace:
        if operation not in self._plain:
            self._triggers.choose({})
            self._plain[operation] = Trace.read(self._run(Case((operation,))), "slot-0")
        return self._plain[operation]

    def _run(self, case: Case) -> Journal:
        self.run_count += 1
        setup, triggers = compose(case.circumstances), self._triggers
        with self._stages.open(case.circumstances, setup, triggers) as stage, ExitStack() as cleanup:
            if not setup.is_checked:
                cleanup.enter_context(beginning_unchecked_histories())
            driver = Driver(stage, setup, self._stages.directory, triggers, cleanup)
            driver.run(list(case.operations))
        return driver.journal

    def _compare(self, case: Case, journal: Journal, plain: dict[str, Trace]) -> Iterator[str]:
        setup = compose(case.circumstances)
        [(state, outcome)] = journal.read("outcome")
        is_abandoned = False
        for (message,) in journal.read("retry rejected"):
            is_abandoned = True
            if not oracle.is_rejection(message, case.rows):
                yield f"the retry was rejected with {message}"
        is_spared = state == "completed" and setup.final_state == "cancelled" and not journal.read("cancelled")
        if state != setup.final_state and not is_abandoned and not is_spared:
            yield f"the task is {state}: {outcome}"
            return
        if state == "completed" and outcome != list(case.operations):
            yield f"the task returned {outcome}"
        expected_call = [state, outcome if state == "completed" else None, list(case.operations)]
        if setup.has_hook and (last_call := journal.read("hook")[-1]) != expected_call:
            yield f"the hook received {last_call}"
        if not find_allowances(case.rows, Pauses):
            yield from (f"paused: {message}" for (message,) in journal.read("paused"))
        for (error,) in journal.read("outbox rejected"):
            if not oracle.is_rejection(error, case.rows):
                yield f"the outbox row was rejected with {error}"
        if setup.stores_log and state == "completed":
            yield from oracle.check_log(journal, setup)
        yield from oracle.check_rate_limit(journal)
        yield from oracle.check_compensations(journal, state == "completed", setup.generations)
        for slot, operation in name_slots(list(case.operations), setup).items():
            rows = [operation, *case.circumstances]
            copies = 1 if find_allowances(rows, Shared) else setup.generations
            yield from oracle.check_slot(
                Trace.read(journal, slot), plain[operation], rows, copies, is_abandoned or state == "dead"
            )


def generalize(symptom: str) -> str:
    """Remove the IDs and positions from a symptom, and shorten it."""
    symptom = re.sub(r"[0-9a-f]{8}-?([0-9a-f]{4}-?){3}[0-9a-f]{12}", "ID", symptom)
    return re.sub(r"(?<=position )\d+|(?<=slot-)[\d.]+", "N", symptom).split("\n")[0][:300]
