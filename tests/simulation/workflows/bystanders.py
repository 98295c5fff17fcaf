"""Work of other callers, which must complete with its own result whatever happens to the workflow."""

from contextlib import suppress
from typing import Any, NamedTuple

from tests.simulation.workflows.evaluation import format_value
from tests.simulation.workflows.exceptions import may_find_cancelled_task
from tests.simulation.workflows.expressions import Group, chain_of
from tests.simulation.workflows.history import History
from tests.simulation.workflows.oracle import Oracle
from tests.simulation.workflows.program import UNSUCCESSFUL, Program
from tq import Conflict, InvalidRequest, QueueFull, TaskHandle


class _Expectation(NamedTuple):
    description: str
    handle: TaskHandle[Any]
    result: str
    may_fail: bool = False


class Bystanders:
    def __init__(self, program: Program, history: History, oracle: Oracle) -> None:
        self._program, self._history, self._oracle = program, history, oracle
        self._shared_calls = [call for call in history.calls.values() if call.is_shared]
        self._expectations: list[_Expectation] = []

    def submit_earlier_tasks(self) -> None:
        handle = self._program.echo.options(delay=2).submit("unrelated")
        self._expectations.append(_Expectation("an unrelated task", handle, "unrelated"))
        for call in self._shared_calls if self._history.case.shared_calls_exist else ():
            self._history.shared.add(call.name)
            handle = self._program.task_for(call).submit(name=call.name)
            self._expectations.append(_Expectation(f"the earlier task {call.name}", handle, call.name))

    def submit_rival(self) -> None:
        with suppress(QueueFull):
            handle = self._program.rival.submit()
            self._expectations.append(_Expectation("the task with the order key", handle, "rival"))

    def submit_second_workflows(self) -> None:
        for call in self._shared_calls:
            self._history.note(f"submit {call.name}.then(echo)")
            self._history.shared.add(call.name)
            with suppress(QueueFull):
                handle = self._program.build(chain_of(call)).then(self._program.echo).submit()
                first = handle.steps[0].status()
                if first.state != "cancelled" and not first.cancelling:
                    self._expectations.append(_Expectation(f"the second workflow with {call.name}", handle, call.name))
                elif not may_find_cancelled_task(call):
                    self._oracle.report("lost submission", f"the key of {call.name} has found a cancelled task")

    def submit_reversed_group(self) -> None:
        """Submit the shared calls in the opposite order. The broker may reject that, or treat it as the same group."""
        history, calls = self._history, self._shared_calls[::-1]
        names = [call.name for call in calls]
        # A task belongs to at most one group, so the workflow must have been the first to submit each call.
        if len(calls) < 2 or history.shared or not history.submitted.issuperset(names):
            return
        history.note(f"submit group({format_value(names)})")
        history.shared.update(names)
        with suppress(QueueFull, Conflict, InvalidRequest):
            handle = self._program.build(chain_of(Group(tuple(map(chain_of, calls))))).submit()
            self._expectations.append(_Expectation("the reversed group", handle, format_value(names), may_fail=True))

    def check(self) -> None:
        for description, handle, expected, may_fail in self._expectations:
            try:
                result = format_value(handle.result(timeout=1))
            except UNSUCCESSFUL as error:
                if not may_fail:
                    self._oracle.report("affected bystander", f"{description} raised {type(error).__name__}")
            else:
                if result != expected:
                    self._oracle.report("wrong position", f"{description} returned {result} instead of {expected}")
