"""What a worker calls for a task: with a payload, for a result in bytes.

A function may return a workflow instead of a value: then its task ends when that has, with its result. The worker
submits it and leaves the task to it (``tq/statemachine/workflows/delegation.py``). When it has ended, the task is
granted once more, and what it came to is reported without a call of the function.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, TypeGuard

from tq.app import effects
from tq.app.definition import BadArguments, BadResult, Definition
from tq.app.durable.undo import finding, is_undo
from tq.app.serialization.codecs import invalid_result_message
from tq.app.serialization.compatibility import misfit
from tq.app.serialization.typed_json import listed
from tq.app.workflows.handles import GroupHandle, WorkflowHandle
from tq.app.workflows.nodes import FOLLOWED, KEPT, LEFT_OUT, Gathered, Role
from tq.app.workflows.parent_results import Taken, names
from tq.app.workflows.result_conversion import Gathering, found_in
from tq.app.workflows.workflow import Workflow
from tq.client.blocking_warning import handler_begins, handler_ends
from tq.client.ids import to_bytes
from tq.client.specs import CONTENT_TYPE_DEFAULT
from tq.errors import InvalidRequest
from tq.model.enums import GROUP
from tq.verdicts import Fatal
from tq.worker.attempts.inputs import Inputs, afill, fill
from tq.worker.attempts.outcomes import Following, Result
from tq.worker.context import Context

if TYPE_CHECKING:
    from tq.app.app import App

_NO_ASYNCIO: Final = re.compile(
    "^(no running event loop|There is no current event loop|trio.run received unrecognized yield message)"
)
_NOTHING: Final = (None, type(None), Any)
"""Types of results for which None is no bytes at all."""
_OF_GROUP: Final = {"stop": FOLLOWED + "!", "skip": FOLLOWED + LEFT_OUT, "keep": FOLLOWED + KEPT}
"""What a task is left to a group for, by what becomes of failed members."""


class WorkflowFailed(Fatal):
    """What the handler has left its task to did not complete."""

    __module__ = "tq.app.running"  # Task errors and step records store this path.


def handler_of(definition: Definition, app: App | None = None) -> Callable[..., Any]:
    running = _Running(definition, app)
    return running.arun if definition.is_async else running.run


class _Running:
    def __init__(self, task: Definition, app: App | None) -> None:
        self._task = task
        self._app = app
        self._teller = None if app is None else app.teller

    def run(self, payload: bytes, context: Context, **resources: Any) -> Any:
        if _is_over(context.inputs):
            fill(context)
            return self._outcome(context.inputs)
        try:
            taken = {} if context.inputs is None else self._taken.bind(context)
        except InvalidRequest as error:
            raise BadArguments(error) from error
        args, kwargs = self._unbound(payload, context, taken)
        context.codec, context.teller = self._task.codec, self._teller
        try:
            value = self._task.function(*args, **kwargs, **resources)
            if inspect.iscoroutine(value):
                value.close()
                raise BadResult(
                    f"{self._task.name}() returned a coroutine, which was not run because the task is a `def` "
                    "function. If a decorator wraps an `async def` function, make its wrapper `async def` too."
                )
            if isinstance(value, Workflow):
                if not value.is_empty:
                    self._check_flow(value, context)
                    return _following(value.submit())
                value = []
            return self._encode(listed(value, self._task.result_promise))  # a generator runs now
        finally:
            if self._teller is not None:
                self._teller.end(context)

    async def arun(self, payload: bytes, context: Context, **resources: Any) -> Any:
        if _is_over(context.inputs):
            await afill(context)
            return self._outcome(context.inputs)
        try:
            taken = {} if context.inputs is None else await self._taken.abind(context)
        except InvalidRequest as error:
            raise BadArguments(error) from error
        args, kwargs = self._unbound(payload, context, taken)
        context.codec, context.teller = self._task.codec, self._teller
        if self._app is not None and is_undo(context):  # charge.result() must not block the event loop
            context.undone = await effects.arun(self._app, finding(context))
        handler_begins()
        try:
            value = await self._task.function(*args, **kwargs, **resources)
        except (RuntimeError, TypeError) as error:
            if _NO_ASYNCIO.search(str(error)):
                error.add_note(
                    "This task runs on trio. For code that uses asyncio, declare it with "
                    '`@app.task(runtime="asyncio")`.'
                )
            raise
        finally:
            handler_ends()
            if self._teller is not None:
                self._teller.end(context)
        if isinstance(value, Workflow):
            if not value.is_empty:
                self._check_flow(value, context)
                return _following(await value.asubmit())
            value = []
        return self._encode(listed(value, self._task.result_promise))

    def _outcome(self, inputs: Inputs) -> Any:
        """Of what the function has left its task to."""
        try:
            value = _workflow_result(inputs, self._gathering, Any if self._returns_nothing else self._task.result_hint)
        except InvalidRequest as error:
            raise BadResult(f"{self._task.name}() returned a workflow, so its return value {error.message}") from error
        if value is None or self._returns_nothing:
            return None
        return value if isinstance(value, Result) else self._encode(value)

    @property
    def _returns_nothing(self) -> bool:
        """Nobody asks for the result of what it leaves its task to."""
        return self._task.result_hint in (None, type(None))

    def _check_flow(self, flow: Workflow[Any], context: Context) -> None:
        """Before it is submitted."""
        try:
            why = None if self._returns_nothing else misfit(flow.nodes[flow.last].returns, self._task.result_hint)
            if why is not None:
                raise InvalidRequest(
                    f"the workflow's result is {why[0]}, but the function's declared result is {why[1]}"
                )
            _check_turns(flow, context)
        except InvalidRequest as error:
            raise BadResult(
                f"{self._task.name}() returned a workflow that cannot be submitted: {error.message}"
            ) from error

    @cached_property
    def _gathering(self) -> Gathering:
        return Gathering(self._task.codec)

    @cached_property
    def _taken(self) -> Taken:
        return Taken(self._gathering, self._task.hints, is_async=self._task.is_async)

    def _unbound(self, payload: bytes, context: Context, taken: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """The arguments of the call: those that were submitted, and those that are results of others."""
        hints = self._task.hints if context.inputs is None else self._task.hints_beside(names(context.inputs))
        try:
            bound: dict[str, Any] = self._task.codec.decode(payload, context.content_type, hints)
            return self._task.parameters.unbind(bound | taken if taken else bound)
        except InvalidRequest as error:  # with a field: it can be read, and names or types are others
            is_of_app = context.content_type != CONTENT_TYPE_DEFAULT  # bare bytes were typed by somebody
            raise BadArguments(error, may_fit_elsewhere=is_of_app and "field" in error.detail) from error

    def _encode(self, value: Any) -> Any:
        if value is None and self._task.result_hint in _NOTHING:
            return None
        try:
            return Result(*self._task.codec.encode(value, self._task.result_hint))
        except InvalidRequest as error:
            raise BadResult(invalid_result_message(f"{self._task.name}()", error)) from error
        except OSError:  # of a codec that asks somebody else, for a key perhaps: another attempt may help
            raise
        except Exception as error:  # a codec of the user's own raises what it likes
            raise BadResult(
                f"cannot serialize the result of {self._task.name}(): its codec raised {type(error).__name__}: {error}"
            ) from error


def _is_over(inputs: Inputs | None) -> TypeGuard[Inputs]:
    """The task was left to others, and they have ended."""
    return inputs is not None and inputs.parameters[0][:1] == FOLLOWED


def _following(handle: WorkflowHandle[Any]) -> Following:
    to = _OF_GROUP[handle.failed] if isinstance(handle, GroupHandle) else FOLLOWED
    return Following(to_bytes("id", handle.id), to)


def _check_turns(flow: Workflow[Any], context: Context) -> None:
    """Before it is submitted: the task keeps its order key until all of it has ended. Raises InvalidRequest."""
    if context.order_key is None:
        return
    for node in flow.nodes:
        if isinstance(node, Gathered) or node.role is Role.RESCUE or node.task.queue != context.queue:
            continue
        if node.order_key == context.order_key:
            raise InvalidRequest(
                f"{node.name} has the same order key {context.order_key!r} as the task that returned it, so each "
                "would wait for the other forever. The workflow already runs in that task's turn. Remove the key "
                "with `.options(order_key=None)`."
            )


def _workflow_result(inputs: Inputs, gathering: Gathering, hint: Any) -> Any:
    """What they came to: the result of the one, or those of a group as ``hint``, what the function declares, has them.
    inputs: all of them. Raises WorkflowFailed."""
    (to,) = inputs.parameters
    if to != _OF_GROUP["skip"]:
        for parent in inputs.parents():
            if parent.result is None and (parent.error is None or to != _OF_GROUP["keep"]):
                raise WorkflowFailed(
                    f"the workflow that this task returned has no result because of task {parent.id}: "
                    f"{parent.error or 'its result is no longer retained'}"
                ) from parent.error
    if to == FOLLOWED:
        (parent,) = inputs.parents()
        assert parent.result is not None, "a missing result raises WorkflowFailed above"
        return Result(parent.content_type, parent.result) if parent.content_type else None
    rows = inputs.rows if to == _OF_GROUP["keep"] else [row for row in inputs.rows if row[2] in ("completed", GROUP)]
    return gathering.value(list(found_in(inputs, [rows])), hint)
