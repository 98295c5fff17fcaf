"""What users expect of a workflow, checked against its history. No rule here comes from the broker.

The oracle does not predict timing. Whenever a part starts or the workflow has finished, it evaluates the expression
with the outcomes that the task functions have had so far, and compares.
"""

from collections.abc import Iterable
from typing import NamedTuple

from tests.simulation.workflows import exceptions
from tests.simulation.workflows.evaluation import Outcome, format_value
from tests.simulation.workflows.expressions import Call
from tests.simulation.workflows.history import History


class Violation(NamedTuple):
    kind: str
    description: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.description}"


class Oracle:
    def __init__(self, history: History) -> None:
        self._history = history
        self._due_handlers: set[str] = set()  # A retry does not recall the handler of an earlier failure.
        self._retry_count = 0
        self._repaired_at: dict[str, int] = {}  # The number of runs when a retry last addressed a handler's failure.
        self.violations: list[Violation] = []

    def report(self, kind: str, description: str) -> None:
        self._history.note(f"VIOLATION: {kind}")
        self.violations.append(Violation(kind, description))

    def check_start(self, call: Call, argument: object) -> None:
        history, name = self._history, call.name
        if history.now() < call.not_before_s:
            self.report("early part", f"{name} started {call.not_before_s - history.now():.1f} s before its time")
        if exceptions.is_needed_by_another_caller(history, call):
            return
        if name in history.withdrawn:
            self.report("withdrawn part", f"{name} started again after it was cancelled by its own ID")
        role = "handler" if name in history.handlers else "part"
        expected = self._expected_arguments(call)
        if role == "handler" and exceptions.handles_its_parents_cancellation(history, call):
            return
        if history.cancelled_s is not None and not (expected and exceptions.precedes_the_cancellation(history, call)):
            delay_s = history.now() - history.cancelled_s
            self.report(f"late {role}", f"{name} started {delay_s:.1f} s after the cancellation")
        elif not expected:
            if role == "part" or name not in self._due_handlers:
                self.report(f"unexpected {role}", f"{name} started, although the earlier steps do not lead to it")
        elif format_value(argument) not in expected:
            self.report("wrong argument", f"{name} received {format_value(argument)} instead of {_either(expected)}")
        elif self._is_repeat(call):
            self.report("repeated part", f"{name} started again after it had completed")

    def check_overlap(self, call: Call) -> None:
        """Check a part that is running at the same time as the next task with the workflow's order key."""
        history = self._history
        may_outlast_its_parent = (
            call.is_shared
            or call.name in history.handlers
            or any(parent.name in history.interrupted for parent in history.parents_of(call))
        )
        if history.cancelled_s is None and not may_outlast_its_parent:
            self.report("overlap", f"{call.name} ran at the same time as the next task with the order key")

    def check_end(self, state: str, result: str | Outcome, error: str = "") -> None:
        """Check the workflow's state and result when every task has finished."""
        history = self._history
        evaluations = history.evaluations()
        results = {evaluation.result for evaluation in evaluations}
        due = set.intersection(*(set(evaluation.reached) for evaluation in evaluations))
        missing = due - history.succeeded - history.failed
        missing |= {name for name in due & self._repaired_at.keys() if not self._has_handled_again(name)}
        missing -= {name for name in history.handlers if exceptions.may_not_finish(history, history.calls[name])}
        ending = f"the workflow is {state} with {error or result}"
        if history.cancelled_s is not None:
            if state != "cancelled" and result not in results:  # It may have finished while it was stopping.
                self.report("wrong state", f"{ending} after a cancellation")
        elif missing:
            self.report(self._name_omission(missing, result), f"{ending}, and {', '.join(sorted(missing))} did not run")
        elif result not in results:
            self.report("wrong result", f"{ending} instead of {_either(results)}")

    def expect_resumption(self, completed_parents: set[str]) -> None:
        """Expect an undisturbed run from now on, because the workflow is being retried."""
        history = self._history
        due_handlers = self._list_reached_handlers()
        self._due_handlers |= due_handlers
        # A handler that a cancellation has interrupted is resumed, even if another cancellation had caused it.
        self._due_handlers |= history.handlers & {run.call.name for run in history.runs if run.is_disturbed}
        history.failed = {
            name
            for name in history.failed
            if name in history.withdrawn
            or exceptions.was_tolerated(history, history.calls[name], completed_parents)
            or exceptions.was_never_received(history, history.calls[name])
        }
        history.unreported = set()
        self._repaired_at |= dict.fromkeys(due_handlers - self._list_reached_handlers(), len(history.runs))
        self._retry_count, history.cancelled_s = self._retry_count + 1, None

    def forget_resumption(self) -> None:
        """Expect no handler to run again because of a retry that has been rejected."""
        self._repaired_at = {name: at for name, at in self._repaired_at.items() if at < len(self._history.runs)}

    def _list_reached_handlers(self) -> set[str]:
        history = self._history
        return {name for evaluation in history.evaluations() for name in history.handlers & evaluation.reached.keys()}

    def _has_handled_again(self, name: str) -> bool:
        return any(run.call.name == name for run in self._history.runs[self._repaired_at[name] :])

    def _expected_arguments(self, call: Call) -> set[str]:
        """Return the arguments with which a call may start now. The set is empty if the call must not start."""
        evaluations = self._history.evaluations()
        return {evaluation.reached[call.name] for evaluation in evaluations if call.name in evaluation.reached}

    def _is_repeat(self, call: Call) -> bool:
        history = self._history
        successes = sum(run.call == call and run.has_succeeded and not run.is_disturbed for run in history.runs)
        if call.name in history.handlers and successes <= self._retry_count:  # Each retry can end in a new failure.
            return False
        return (
            call.body is None  # A parent's function may run again, provided that its parts do not.
            and call.name in history.succeeded
            and not exceptions.may_have_lost_its_outcome(history, call)
        )

    def _name_omission(self, missing: set[str], result: str | Outcome) -> str:
        if missing <= self._history.handlers:
            return "missing handler"
        if result is not Outcome.FAILED:
            return "incomplete result"
        return "not resumed" if self._retry_count else "needless failure"


def _either(values: Iterable[str | Outcome]) -> str:
    return " or ".join(sorted(value.value if isinstance(value, Outcome) else value for value in values))
