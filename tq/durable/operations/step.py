"""The path of one step call: look it up, store its start, run its function, and record and deliver its outcome.

Outside a worker, a step calls its function and stores nothing. ``tq/app/step.py`` has the decorator.
"""

import functools
import inspect
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context as Variables
from contextvars import copy_context
from typing import Any

from tq.attempt.charges import charges_of
from tq.attempt.programming_errors import misplaced_call_error
from tq.calls.call_limits import CallLimits
from tq.calls.effects import arun_effects, run_effects
from tq.calls.limit import Limit, reject_once
from tq.calls.nodes import NodeTask
from tq.calls.outer_decorators import note_declaration
from tq.client.task_records import Retry
from tq.durable.context import CURRENT, DurableContext
from tq.durable.operations.forgotten_work import require_await
from tq.durable.operations.step_call import StepCall, StepIdentity, StepKey
from tq.durable.operations.step_limits import StepLimits
from tq.durable.operations.step_tries import TryPolicy, run_tries
from tq.durable.operations.undo import check_undo
from tq.durable.operations.wrong_calls import check_not_dropped
from tq.durable.replay.branches import Branch, current_branch, enter_thread
from tq.durable.replay.call_sites import CallSite, current_site
from tq.errors import InvalidRequest, InvalidState, NotInHandler
from tq.runtime.frames import caller_frame
from tq.util.event_loop import current_loop_library, is_async_callable
from tq.util.libraries import list_hooks
from tq.util.running_task import CURRENT_STEP, OWN_STEP_LOG, is_worker, unrecorded_clock
from tq.util.units import Seconds
from tq.verdicts import Stopped


class BaseStep[**P, R]:
    """A function whose results are stored."""

    _call_class: type[StepCall] = StepCall

    def __init__(
        self,
        function: Callable[..., Any],
        key: StepKey | None,
        undo: NodeTask | None = None,
        *,
        name: str | None = None,
        second_key: bytes = b"",
        retry: Retry | None = None,
        timeout: Seconds | None = None,
        limits: Sequence[Limit] | None = None,
    ) -> None:
        """Wrap ``function``. The options are those of ``step``.

        A replay finds a call's record by the step's name and its arguments (or ``key``). If no record matches, it tries
        ``second_key``. The AI agent integrations use that to find a call by its position in the agent's run.
        """
        # Copy the function's name and docstring to the step. ``Any`` satisfies the type checker.
        wrapper: Any = self
        functools.update_wrapper(wrapper, function)
        note_declaration("step", self)
        self.function = function
        self.key = key
        self.undo = undo
        self.identity = StepIdentity(
            function, _step_name(function, key, name), key, second_key, has_undo=undo is not None
        )
        self._options: dict[str, Any] = {"name": name, "retry": retry, "timeout": timeout, "limits": limits}
        self._limits: CallLimits | None = None
        if limits is not None:
            self._limits = CallLimits(f"step {self.identity.name}", limits, self.identity.definition.parameters)
            self._limits.check_functions()
            reject_once(f"step {self.identity.name}", self._limits.limits)
        has_try_options = retry is not None or timeout is not None or limits is not None
        self._try_policy = TryPolicy.from_options(retry, timeout) if has_try_options else None
        # Threads that a task starts do not inherit its context. A step that is created inside a task therefore keeps
        # the creating coroutine or thread and its context variables, so that such threads can call the step.
        self._creator_branch: Branch | None = None
        self._creator_variables: Variables | None = None
        self._creator_error: BaseException | None = None
        if CURRENT.get(None) is not None:
            self._creator_branch = current_branch()
            self._creator_variables = copy_context()
            self._creator_error = sys.exception()

    def __repr__(self) -> str:
        return f"<step {self.identity.name}>"

    def _standalone_context(self) -> AbstractContextManager[None]:
        """Return the block in which the function runs if the call is not recorded."""
        return nullcontext()

    def _recording_context(self) -> DurableContext | None:
        """Return the context of the task whose step history records this call, or None for an ordinary function call.

        A call is ordinary, and is not recorded, inside another step or in a program that is not a worker.

        Raises:
            NotInHandler: This process is a worker, but the calling code belongs to no task.
            InvalidState: A step that has an ``undo`` is called inside another step.
        """
        context = CURRENT.get(None)
        if context is None and is_worker():
            raise NotInHandler(
                f"step {self.identity.name} was called outside any task, so its result cannot be stored. To run a "
                "step in your own thread, wrap the function with `step()` inside the task, as in `pool.map(step(f), "
                "files)`."
            )
        # No other step is running around this call.
        if CURRENT_STEP.get() is None:
            if context is not None:
                check_not_dropped(context, self.identity.name)
            return context
        # The call is inside another step. A context without a channel to the broker is a placeholder outside a worker.
        if self.undo is not None and context is not None and context.channel is not None:
            raise misplaced_call_error(
                f"cannot call step {self.identity.name} inside another step because it has an `undo`. Call it from "
                "the task function."
            )
        return None

    def _create_call(
        self, context: DurableContext, args: tuple[Any, ...], kwargs: dict[str, Any], creator: Branch | None = None
    ) -> StepCall:
        call = self._call_class(self.identity, context, args, kwargs, creator)
        call.inherited_error = self._creator_error
        if self.undo is not None:
            call.has_undo = True
            call.declare_undo(self.undo)
        return call

    def _record_start(self, call: StepCall, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Queue the records that must be stored before the step's function runs."""
        if self.undo is None:
            call.record_starting()
            return
        check_undo(call.name, self.undo)
        with unrecorded_clock():
            call.record_undo(self.undo, args, kwargs)

    def _bind_limits(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StepLimits | None:
        """Return the limits of one call, or None if it has none or no worker is running it."""
        context = CURRENT.get(None)
        if self._limits is None or context is None or context.channel is None:
            return None
        # If another version of the code gave the task this concurrency limit, the step runs in the task's slot.
        charges = charges_of(context)
        inherited = {use.name for use in charges.task_charge.uses if use.name not in charges.declared}
        with unrecorded_clock():
            bound = self._limits.bind(args, kwargs, skipped=inherited & self._limits.slot_names)
        return StepLimits(context, self.identity.name, bound) if bound else None

    def _call_async(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Coroutine[Any, Any, R]:
        """Return the coroutine for an async step call."""
        context = CURRENT.get(None)
        if context is None:
            return self._run(args, kwargs)
        # tq tracks which coroutine started which, to know where a step's error is caught. The returned coroutine may be
        # run as a separate asyncio or trio task, so register the calling coroutine now as its parent.
        current_branch()
        # Such a separate task does not have the caller on its stack.
        site = current_site() if context.step_log is not None and context.step_log.is_rerun else None
        coroutine = self._run(args, kwargs, site, sys.exception())
        require_await(coroutine, self.identity.name, caller_frame(2), is_step=True)
        if context.channel is not None and CURRENT_STEP.get() is None:
            context.ensure_step_log()  # The submissions that precede the step's start belong to the history too.
        return coroutine

    async def _run(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        site: CallSite | None = None,
        handled_error: BaseException | None = None,
    ) -> R:
        """Return an async step's recorded outcome, or else await its function. See ``BlockingStep``."""
        context = self._recording_context()
        if context is None:
            if (limits := self._bind_limits(args, kwargs)) is not None:
                return await arun_effects(limits.run_nested(functools.partial(self.function, *args, **kwargs)))  # type: ignore[no-any-return]
            with self._standalone_context():
                return await self.function(*args, **kwargs)  # type: ignore[no-any-return]
        if (log := OWN_STEP_LOG.get()) is not None and (shield := log.find_shield()) is not None:
            with shield:
                return await self._run(args, kwargs, site, handled_error)
        try:
            call = self._create_call(context, args, kwargs)
            call.site, call.inherited_error = site, handled_error or call.inherited_error
            can_start, function = call.begin_immediately(), call.bind(self.function)
            if not can_start:
                await arun_effects(call.begin())
                if call.has_outcome:
                    return call.replay()  # type: ignore[no-any-return]
            try:
                self._record_start(call, args, kwargs)
                await call.step_log.writer.aflush()
                # Warn if the task function returned during that wait, because the step will then never run.
                check_not_dropped(context, call.name)
                if self._try_policy is None:
                    with call:
                        value: R = call.record_result(await call.await_function(function))
                else:
                    limits = self._bind_limits(args, kwargs)
                    value = await arun_effects(run_tries(call, self._try_policy, function, limits))
            except BaseException as error:
                delivered = await arun_effects(call.deliver_error(error))
                if delivered is error:
                    raise
                raise delivered from delivered.__cause__
            if not call.can_deliver_immediately:
                await arun_effects(call.deliver())
        except Stopped:
            await context.ensure_step_log().finish_running_steps()
            raise
        return value


class BlockingStep[**P, R](BaseStep[P, R]):
    """A step that wraps a ``def`` function."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the step's recorded outcome, or else call its function and record the result or error.

        Before the function starts, the broker must have stored all earlier records and this step's start.
        Concurrent steps return in the order in which their outcomes were recorded, so that a replay can repeat that
        order. ``deliver`` and ``deliver_error`` wait for this step's turn.

        Outside a worker or inside another step, this is an ordinary call.
        """
        # The task started this thread without passing on its context, so use the context in which the step was created.
        if self._creator_variables is not None and CURRENT.get(None) is None:
            return self._creator_variables.copy().run(self._call_from_thread, *args, **kwargs)
        is_on_loop = current_loop_library() is not None
        if is_on_loop and is_async_callable(inspect.unwrap(self.function)):
            # A decorator has wrapped an `async def` function in a `def` function that returns its coroutine.
            return self._call_async(args, kwargs)  # type: ignore[return-value]
        context = self._recording_context()
        if context is None:  # A method for this case would add a frame to each level of a recursive step.
            if (limits := self._bind_limits(args, kwargs)) is None:
                with self._standalone_context():
                    return self.function(*args, **kwargs)  # type: ignore[no-any-return]
            if is_on_loop:
                raise _blocking_call_error(self.identity.name)
            return run_effects(limits.run_nested(functools.partial(self.function, *args, **kwargs)))  # type: ignore[no-any-return]
        if is_on_loop:
            raise _blocking_call_error(self.identity.name)
        for hooks in list_hooks():
            if reason := hooks.before_step(self.identity.name):
                raise misplaced_call_error(reason)
        call = self._create_call(context, args, kwargs, self._creator_branch)
        # Register this thread, so that the task is not suspended while the thread is still working.
        call.step_log.waits.note_thread()
        # A step that is already in the history, or that must wait before it starts, takes the slower ``begin``.
        can_start, function = call.begin_immediately(), call.bind(self.function)
        if not can_start:
            run_effects(call.begin())
            if call.has_outcome:
                return call.replay()  # type: ignore[no-any-return]
        try:
            self._record_start(call, args, kwargs)
            call.step_log.writer.flush()
            # A step without `retry`, `timeout` and `limits` has a single try. `with call` marks the step as running.
            if self._try_policy is None:
                with call:
                    value: R = call.record_result(function())
            else:
                value = run_effects(run_tries(call, self._try_policy, function, self._bind_limits(args, kwargs)))
        except BaseException as error:
            # Record the error. The exception to raise may be a different object than the one that was caught.
            delivered = run_effects(call.deliver_error(error))
            if delivered is error:
                raise
            raise delivered from delivered.__cause__
        if call.resolution is not None:  # A thread never waits for its turn, but the replay waits for such a call.
            run_effects(call.deliver())
        return value

    def _call_from_thread(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the step from a thread that the task started, as a child of the branch that created the step."""
        enter_thread(self._creator_branch)
        return self(*args, **kwargs)


class AwaitedStep[**P, R](BaseStep[P, R]):
    """A step that wraps an ``async def`` function."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        return self._call_async(args, kwargs)


def _blocking_call_error(name: str) -> InvalidState:
    return misplaced_call_error(
        f"cannot call step {name} in an `async def` task: it is a `def` function and would block the event loop. Run "
        "it in a thread with `asyncio.to_thread(step(f), ...)`, or with `to_thread.run_sync` from trio or anyio."
    )


def _step_name(function: Any, key: StepKey | None, name: str | None) -> str:
    """Return the name that identifies a step. It omits the module, so that the function can move.

    Raises ``InvalidRequest`` if the function has no stable name and there is no ``key`` or explicit ``name``.
    """
    if name is not None:
        if not isinstance(name, str) or not name or not name.isprintable():
            raise InvalidRequest.of("name", name, "must be a non-empty string of printable characters")
        return name
    name = getattr(function, "__qualname__", None) or getattr(function, "__name__", None)
    # The names of lambdas and nested functions contain "<lambda>" or "<locals>".
    if key is None and (name is None or "<" in name):
        raise InvalidRequest(
            f"cannot make {function!r} a step: it has no stable name by which a replay could identify it. Define it "
            "at the top level of a module, or use `step(name=...)(function)` or `step(key=...)(function)`."
        )
    return str(name or type(function).__qualname__)
