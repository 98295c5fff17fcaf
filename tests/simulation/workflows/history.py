"""What a user can observe of one case: the runs of the task functions, and the user's own actions."""

from collections.abc import Callable, Set
from itertools import product

import attrs

from tests.simulation.workflows.cases import Case
from tests.simulation.workflows.evaluation import Evaluation, Outcome
from tests.simulation.workflows.expressions import Call, calls_in, handlers_in


@attrs.define
class Run:
    """One call of a task function. A parent's run ends before its workflow is submitted."""

    call: Call
    task_id: str
    is_running: bool = True
    has_succeeded: bool = False
    is_disturbed: bool = False  # A crash or a cancellation may have kept its outcome from the broker.


class History:
    """The facts that the rules and their exceptions read. Sets contain the names of calls."""

    def __init__(self, case: Case, now: Callable[[], float], list_stopping: Callable[[], set[str]] = set) -> None:
        self.case, self.now, self.list_stopping = case, now, list_stopping
        self.calls = {call.name: call for call in calls_in(case.workflow)}
        self.handlers = {call.name for call in handlers_in(case.workflow)}
        self.runs: list[Run] = []
        self.cancelled_s: float | None = None  # A retry resets this.
        self.was_ever_cancelled = False
        self.failed: set[str] = set()  # A retry removes the failures that it must repair.
        self.ever_failed: set[str] = set()
        self.withdrawn: set[str] = set()  # Calls that the user has cancelled by their own IDs.
        self.interrupted: set[str] = set()  # Parents that had an attempt end while it may have been submitting.
        self.unreported: set[str] = set()  # Parents that had an attempt crash or raise an error while submitting.
        self.is_cancelled_by_id = False
        self.completed_at_cancellation: set[str] = set()
        self.submitted: set[str] = set()
        self.shared: set[str] = set()  # Calls that another caller has submitted too.
        self.log: list[str] = []

    def note(self, event: str) -> None:
        self.log.append(f"{self.now():7.2f}  {event}")

    def record_failure(self, name: str) -> None:
        self.failed.add(name)
        self.ever_failed.add(name)

    def record_cancellation(self) -> None:
        self.was_ever_cancelled = True
        if self.cancelled_s is None:
            self.cancelled_s = self.now()

    @property
    def running(self) -> list[Run]:
        return [run for run in self.runs if run.is_running]

    @property
    def succeeded(self) -> set[str]:
        return {run.call.name for run in self.runs if run.has_succeeded}

    def parents_of(self, call: Call) -> list[Call]:
        """Return the parents whose workflows contain a call, at any depth."""
        return [parent for parent in self.calls.values() if call in calls_in(parent.body)]

    def evaluations(self, may_have_failed: Set[str] = frozenset()) -> list[Evaluation]:
        """Evaluate the workflow with each reading of the outcomes so far. A call can have both failed and succeeded."""
        known = {Outcome.SUCCEEDED: self.succeeded, Outcome.FAILED: self.failed}
        readings = []
        for name in self.calls:
            outcomes = {outcome for outcome, names in known.items() if name in names} or {Outcome.UNFINISHED}
            readings.append(outcomes | {Outcome.FAILED} if name in may_have_failed else outcomes)
        return [Evaluation(self.case.workflow, dict(zip(self.calls, each, strict=True))) for each in product(*readings)]
