"""The meaning of a workflow in plain Python: a chain is a loop, a group is a list, and a failure is an exception."""

from collections.abc import Iterable, Iterator, Mapping
from enum import Enum

from tests.simulation.workflows.expressions import Call, Chain, Group, Step

ERROR = "error"  # Stands for a ``RemoteError`` among the results of a group.


class Outcome(Enum):
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    UNFINISHED = "unfinished"


class _FailedError(Exception):
    pass


class _UnfinishedError(Exception):
    pass


def result_of(name: str, argument: object) -> str:
    """Return the result of a call. It includes the argument, so a workflow's result shows the whole data flow."""
    return name if argument is None else f"{name}({format_value(argument)})"


def format_value(value: object) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(format_value, value))}]"
    return ERROR if isinstance(value, Exception) else str(value)


def _handlers_of(steps: Iterable[Step]) -> Iterator[Call | None]:
    """Yield the error handlers of steps that are skipped. A handler runs if any earlier task does not complete."""
    for step in steps:
        yield step.handler
        for member in step.work.members if isinstance(step.work, Group) else ():
            yield from _handlers_of(member.steps)


class Evaluation:
    """A workflow, evaluated as far as the outcomes of its calls allow.

    Attributes:
        reached: The argument of each call that may start, by name.
        result: The formatted result, ``Outcome.FAILED`` or ``Outcome.UNFINISHED``.
    """

    def __init__(self, workflow: Chain, outcomes: Mapping[str, Outcome]) -> None:
        self.outcomes = outcomes
        self.reached: dict[str, str] = {}
        self.result: str | Outcome
        try:
            self.result = format_value(self._chain(workflow))
        except _FailedError:
            self.result = Outcome.FAILED
        except _UnfinishedError:
            self.result = Outcome.UNFINISHED

    def _chain(self, chain: Chain) -> object:
        value = None
        for index, step in enumerate(chain.steps):
            try:
                if isinstance(step.work, Group):
                    value = self._group(step.work)
                else:
                    value = self._call(step.work, None if step.is_prepared else value)
            except _FailedError:
                handlers = [step.handler, *_handlers_of(chain.steps[index + 1 :])]
                self.reached |= {handler.name: format_value(None) for handler in handlers if handler}
                raise
        return value

    def _group(self, group: Group) -> list[object]:
        values: list[object] = []
        is_unfinished = False
        for member in group.members:
            try:
                values.append(self._chain(member))
            except _FailedError:
                values.append(ERROR)
            except _UnfinishedError:
                is_unfinished = True
        if is_unfinished:
            raise _UnfinishedError
        if group.failed == "stop" and ERROR in values:
            raise _FailedError
        return [value for value in values if value != ERROR or group.failed == "keep"]

    def _call(self, call: Call, argument: object) -> object:
        self.reached[call.name] = format_value(argument)
        match self.outcomes[call.name]:
            case Outcome.FAILED:
                raise _FailedError
            case Outcome.UNFINISHED:
                raise _UnfinishedError
        return self._chain(call.body) if call.body else result_of(call.name, argument)
