"""``step``, which stores a function's result so that a replay of the task does not call the function again.

Outside a worker, a step calls its function and stores nothing.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context as Variables
from contextvars import copy_context
from typing import Any, Generic, ParamSpec, Protocol, TypeVar, overload

from tq.app.durable.effects import forever, turn
from tq.app.durable.serialization import decode
from tq.app.durable.step_call import Call
from tq.app.durable.step_identity import PLAIN, Identity, Key
from tq.app.durable.undo import finding, is_undo
from tq.app.effects import run
from tq.app.task import BoundTask
from tq.errors import InvalidRequest, InvalidState, NotInHandler
from tq.system import RealRandom
from tq.util.event_loop import loop_here
from tq.worker.context import CURRENT, Context, current, is_worker
from tq.worker.durable.branches import STEP, Branch, branch_here, enter_thread
from tq.worker.durable.flush import asettle, settle
from tq.worker.handlers import returns_coroutine

P = ParamSpec("P")
R = TypeVar("R")


class _Step(Generic[P, R]):
    """What both kinds have in common."""

    def __init__(self, function: Callable[..., Any], key: Key | None, undo: BoundTask[..., Any] | None = None) -> None:
        wrapper: Any = self
        functools.update_wrapper(wrapper, function)
        self.function = function
        self.key = key
        self.undo = undo
        self.identity = Identity(function, _name_of(function, key), key)
        self._maker: Branch | None = None
        self._made_in: Variables | None = None
        if CURRENT.get(None) is not None:
            self._maker = branch_here()
            self._made_in = copy_context()

    def __repr__(self) -> str:
        return f"<step {self.identity.name}>"

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """As a method."""
        return self if instance is None else type(self)(self.function.__get__(instance, owner), self.key, self.undo)

    def _context(self) -> Context | None:
        """Of the task whose step this is. None: of none, or it is a plain call within another step."""
        context = CURRENT.get(None)
        if context is None and is_worker():
            raise NotInHandler(
                f"step {self.identity.name} was called outside any task, so its result cannot be stored. To run a "
                "step in your own thread, wrap the function with `step()` inside the task, as in `pool.map(step(f), "
                "files)`."
            )
        if STEP.get() is None:
            return context
        if self.undo is not None and context is not None and context.channel is not None:
            raise InvalidState(
                f"cannot call step {self.identity.name} inside another step because it has an `undo`. Call it from "
                "the task function."
            )
        return None

    def result(self) -> R | None:
        """Return the result of the step that is being compensated. Call this inside the step's ``undo`` task.

        Returns:
            The stored result, or None if there is none, for example because the step started but never finished.

        Raises:
            InvalidState: The step has no ``undo``, or the current task is not a compensation.
            NotInHandler: No task is running in this context.
        """
        context = current()
        if self.undo is None or not is_undo(context):
            raise InvalidState(
                f"cannot call `result()` on step {self.identity.name} here: it is available only inside the step's "
                "`undo` task"
            )
        if context.undone is None:
            context.undone = run(self.undo.app, finding(context))
        for one in context.undone:
            hint = self.identity.definition.result_hint
            found: R = decode(context.codec or PLAIN, one.result_content_type or "", one.result or b"", hint)
            return found
        return None


class Step(_Step[P, R]):
    """A step that wraps a ``def`` function. Call it with the function's arguments."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        if self._made_in is not None and CURRENT.get(None) is None:  # in a thread of the handler's own
            return self._made_in.copy().run(self._sent, *args, **kwargs)
        context = self._context()
        if context is None:
            with alone(self.identity.name):
                return self.function(*args, **kwargs)  # type: ignore[no-any-return]
        if loop_here():
            raise InvalidState(
                f"cannot call step {self.identity.name} in an `async def` task: it is a `def` function and would "
                "block the event loop. Run it in a thread with `asyncio.to_thread(step(f), ...)`, or with "
                "`to_thread.run_sync` from trio or anyio."
            )
        _check_transaction(self.identity.name)
        call = Call(self.identity, context, args, kwargs, self._maker)
        if call.has_seen():
            call.remember_seen()
        if call.is_known():
            return call.again()  # type: ignore[no-any-return]
        if self.undo is not None:
            call.remember_undo(self.undo, args, kwargs)
        settle(call.memory)
        with call:
            return call.returned(self.function(*args, **kwargs))  # type: ignore[no-any-return]

    def _sent(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        enter_thread(self._maker)
        return self(*args, **kwargs)


class AsyncStep(_Step[P, R]):
    """A step that wraps an ``async def`` function. Call it with the function's arguments, and await the result."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        if CURRENT.get(None) is not None:
            branch_here()  # so that a task which is made of this call knows who has started it
        return self._run(*args, **kwargs)

    async def _run(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        context = self._context()
        if context is None:
            with alone(self.identity.name):
                return await self.function(*args, **kwargs)  # type: ignore[no-any-return]
        call = Call(self.identity, context, args, kwargs)
        if call.has_seen():
            await turn()  # a nursery may be about to hand them on, and to end this
            call.remember_seen()
        if call.is_known():
            if call.was_cut:
                await forever()
            for _ in call.turns():
                await turn()
            return call.again()  # type: ignore[no-any-return]
        if self.undo is not None:
            call.remember_undo(self.undo, args, kwargs)
        await asettle(call.memory)
        with call:
            return call.returned(await self.function(*args, **kwargs))  # type: ignore[no-any-return]


class Declare(Protocol):
    """The decorator that ``step(key=...)`` returns."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncStep[P, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__(self, function: Callable[P, R], /) -> Step[P, R]: ...


class DeclareUndone(Protocol[P]):
    """The decorator that ``step(undo=...)`` returns. The function must have the same parameters as the compensation."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncStep[P, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__(self, function: Callable[P, R], /) -> Step[P, R]: ...


@overload
def step(function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncStep[P, R]: ...  # type: ignore[overload-overlap]


@overload
def step(function: Callable[P, R], /) -> Step[P, R]: ...


@overload
def step(*, undo: BoundTask[P, Any], key: Key | None = None) -> DeclareUndone[P]: ...


@overload
def step(*, key: Key | None = None) -> Declare: ...


def step(
    function: Callable[..., Any] | None = None,
    /,
    *,
    key: Key | None = None,
    undo: BoundTask[..., Any] | None = None,
) -> Any:
    """Make a function a step of a durable task, as ``@step`` or ``step(function)(...)``.

    tq stores the result of each call. When the task is replayed after a failure, a crash or a wait, the call returns
    the stored result without running the function. Put side effects and non-deterministic work (time, randomness,
    queries) into steps. Outside a worker, a step is an ordinary function call.

    A step runs at least once: it runs again if it raises, or if its worker dies before the result is stored. Pass
    ``current().step_id``, which stays the same, as the idempotency key of an external effect.

    A call is identified by the function's name and its arguments (or ``key``). If you change either, unfinished tasks
    run the step again.

    Args:
        function: A ``def`` or ``async def`` function whose result can be serialized like a task's result.
        key: Identifies a call instead of its arguments. Either a value, or a function that takes some or all of the
            arguments. Use it for calls that cost money, and for arguments that are large or not serializable.
        undo: The compensation: a task with the same parameters as the function. If the durable task does not complete,
            tq submits the compensations of its steps in reverse order.

    Returns:
        A callable with the function's signature. Without ``function``, a decorator that returns one.

    Raises:
        InvalidRequest: The function has no stable name (it is a lambda or a nested function, for example), and no
            ``key`` was given.

    Example:
        ```python
        @step
        def charge(order: str, cents: int) -> str:
            return bank.charge(cents, idempotency_key=current().step_id)

        @app.task
        def sell(order: str, cents: int) -> None:
            receipt = charge(order, cents)
            send_receipt(order, receipt)  # if this raises, the retry reuses the stored receipt
        ```
    """

    def declare(function: Callable[..., Any]) -> _Step[..., Any]:
        return (AsyncStep if returns_coroutine(function) else Step)(function, key, undo)

    return declare if function is None else declare(function)


@contextmanager
def alone(name: str) -> Iterator[None]:
    """Round a step outside of a worker, where ``current()`` works and leads nowhere."""
    if CURRENT.get(None) is not None:
        yield
        return
    id = RealRandom().bytes(16)
    context, step = CURRENT.set(Context(id, name, "", 1, 0, 0, None, {})), STEP.set(lambda: id)
    try:
        yield
    finally:
        STEP.reset(step)
        CURRENT.reset(context)


def _check_transaction(name: str) -> None:
    """Raises InvalidState within one of Django, but for those that its tests are in."""
    django: Any = sys.modules.get("django.db")
    if django is None or not sys.modules["django.conf"].settings.configured:  # a library may have imported it
        return
    for connection in django.connections.all(initialized_only=True):
        if any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks):
            raise InvalidState(
                f"cannot call step {name} inside `transaction.atomic()`: its result would stay stored even if the "
                "transaction rolled back. Open the transaction inside the step instead."
            )


def _name_of(function: Any, key: Key | None) -> str:
    """Without its module, so that it may move. Raises InvalidRequest."""
    name = getattr(function, "__qualname__", None) or getattr(function, "__name__", None)
    if key is None and (name is None or "<" in name):
        raise InvalidRequest(
            f"cannot make {function!r} a step: it has no stable name by which a replay could identify it. Define it "
            "at the top level of a module, or use `step(key=...)(function)`."
        )
    return str(name or type(function).__qualname__)
