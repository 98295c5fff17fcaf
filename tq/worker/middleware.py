"""Middleware of workers: what is done before, after and around each attempt, for all handlers of a worker.

    class Timing(Middleware):
        def around(self, ctx, call_next):
            begun = time.monotonic()
            try:
                return call_next()
            finally:
                observe(ctx.type, time.monotonic() - begun)

        async def around_async(self, ctx, call_next): ...      # the same for async def handlers

    Handlers(middleware=[Timing(), Audit()])                   # or App(worker_middleware=[...])

Theory. Each one is a layer round the handler: ``before``, ``around`` up to ``call_next()``, the next layer or at last
the handler, the rest of ``around``, ``after``. The first of the list is the outermost. All run where the handler runs:
in its thread, its child process, or on its loop, which ``before`` and ``after`` must not block. ``current()`` works in
them. The layers are put round the functions once, at the start; a worker without middleware calls the bare handlers.

- What ``before`` raises fails the attempt, and the layers and the handler below do not run. What ``after`` raises fails
  it too, unless it has failed already: then that error stands, and the second is a note in its
  traceback. Both are named (``MiddlewareFailed``). Verdicts (``Snooze``, ``RetryAfter``, ``Fatal``)
  mean what they say wherever they are raised.
- ``around`` may change the result, catch and raise. What it raises is the handler's error for all who look.
- ``after`` of a layer runs if its ``before`` did not fail, whatever came after.

Rejected: one ``around`` for both kinds (half of its calls would have to be awaited); silence where a middleware has
``around`` and not ``around_async`` and a handler is ``async def`` (it would be left out and nobody told).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any

import attrs

from tq.errors import ConfigError
from tq.verdicts import Fatal, Snooze, Stopped, Verdict, deciding
from tq.words import FAIL
from tq.worker.attempts.failure import Failure, OnFailure
from tq.worker.attempts.outcomes import completed, name_of
from tq.worker.context import Context
from tq.worker.handlers import Handlers

Function = Callable[[bytes, Context], Any]


@attrs.frozen
class Outcome:
    """How an attempt ended, as a layer sees it: what the one below returned, or raised.

    error: a verdict too, and what stops a handler (``Stopped``, the loop's own cancel).
    """

    result: Any = None
    error: BaseException | None = None


class Middleware:
    """Derive from it, and write those methods that are needed."""

    def before(self, ctx: Context) -> None:
        """The attempt begins."""

    def after(self, ctx: Context, outcome: Outcome) -> None:
        """It has ended."""

    def around(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
        """Run ``call_next()`` and return what it returned, or something else. For ``def`` handlers."""
        return call_next()

    async def around_async(self, ctx: Context, call_next: Callable[[], Awaitable[Any]]) -> Any:
        """The same for ``async def`` handlers: ``await call_next()``."""
        return await call_next()


class Observer(Middleware):
    """Internal base for middleware that must see every failure: error reporting and tracing.

    Many failures never pass through ``around`` as an exception: a killed process, a timeout, a rejected result. The
    attempt records the errors that each observer has seen (``Aside.seen``), and the worker delivers the remaining ones.
    An observer must not change results.
    """

    def failed_inside(self, failure: Failure) -> None:
        """Handle a result that cannot be stored. Called before ``call_next()`` returns that result."""

    def failed_outside(self, failure: Failure, *, saw_error: bool) -> None:
        """Handle any other failure that ``around`` did not see. Called in the worker's main process, on its loop.

        saw_error: ``around`` saw a different error in this attempt, such as ``Stopped`` after a timeout.
        """


def is_suspended(ctx: Context) -> bool:
    """Return whether a durable task is unwinding in order to run again later, so that its exception is no failure."""
    memory = ctx.memory
    return memory is not None and (memory.waits.aside is not None or isinstance(memory.rows.failure, Stopped))


def notifier(layers: Sequence[Middleware]) -> OnFailure | None:
    """Return a function that delivers a failure to each observer that has not seen it, or None without observers."""
    observers = [(index, layer) for index, layer in enumerate(layers) if isinstance(layer, Observer)]
    variables = copy_context()  # the function may be called within the context of an unrelated task

    def notify(failure: Failure) -> None:
        seen = failure.context.aside.seen
        for index, observer in observers:
            if (index, failure.type) in seen:
                continue
            saw_error = any(other == index for other, _type in seen)
            seen.append((index, failure.type))
            try:
                variables.copy().run(observer.failed_outside, failure, saw_error=saw_error)
            except Exception:  # noqa: BLE001 - reporting an error must not stop the worker
                from tq.worker.log import get_log  # needs structlog, which tq-client does not install

                get_log().exception("could not report a failed attempt", middleware=type(observer).__name__)

    return notify if observers else None


class MiddlewareFailed(Exception):
    """A middleware raised; its own error is the cause."""


def check(layers: Sequence[Any], handlers: Handlers) -> None:
    """Whether they fit the handlers. Raises ConfigError."""
    for layer in layers:
        if not isinstance(layer, Middleware):
            raise ConfigError(f"worker middleware {layer!r}: give an object of a class derived from tq.Middleware")
        name = type(layer).__name__
        is_plain, is_async = _has(layer, "around"), _has(layer, "around_async")
        for handler in handlers if is_plain != is_async else ():
            if handler.is_async != is_async:
                has, lacks = ("around_async", "around") if is_async else ("around", "around_async")
                kind = "async def" if handler.is_async else "def"
                raise ConfigError(
                    f"middleware {name} has {has}(), and the handler of {handler.type!r} is {kind}: write {lacks}() too"
                )


def dressed(handlers: Handlers, layers: Sequence[Middleware], values: Mapping[str, Any], *, child: bool) -> Handlers:
    """The handlers with what they ask for, within the layers; of those alone that run in this process.

    values: resources by name. child: this process is a child, where handlers of executor "process" run.
    """
    found = Handlers()
    for handler in handlers:
        function = handler.function
        if (handler.executor == "process") == child:
            if handler.asks:
                function = partial(function, **{name: values[resource] for name, resource in handler.asks.items()})
            function = wrapped(function, layers, is_async=handler.is_async)
        found.add(attrs.evolve(handler, function=function))
    return found


def wrapped(function: Function, layers: Sequence[Middleware], *, is_async: bool) -> Function:
    """The handler within its layers."""
    for index, layer in reversed(list(enumerate(layers))):
        if isinstance(layer, Observer):
            function = _observed(function, layers, index, is_async=is_async)
        function = _async_layer(layer, function) if is_async else _layer(layer, function)
    return function


def _observed(inner: Function, layers: Sequence[Any], index: int, *, is_async: bool) -> Function:
    """Wrap the function that the observer at ``index`` calls, and record the errors that the observer sees."""
    around = "around_async" if is_async else "around"
    is_result_final = all(isinstance(outer, Observer) or not _has(outer, around) for outer in layers[:index])

    def raised(ctx: Context, error: BaseException) -> None:
        decisive = deciding(error)
        # These two can still end as a failure, which the observer cannot tell from the exception.
        if not isinstance(decisive, Snooze) and not (isinstance(decisive, Fatal) and decisive.may_fit_elsewhere):
            ctx.aside.seen.append((index, name_of(type(decisive))))

    def returned(payload: bytes, ctx: Context, result: Any) -> Any:
        if is_result_final and not ctx.cancelled and not is_suspended(ctx):
            outcome, body = completed("", result)
            if outcome == FAIL:
                type_, message, _trace = body[0]
                ctx.aside.seen.append((index, type_))
                layers[index].failed_inside(Failure(ctx, payload, type_, message, will_retry=False))
        return result

    def run(payload: bytes, ctx: Context) -> Any:
        try:
            result = inner(payload, ctx)
        except BaseException as error:
            raised(ctx, error)
            raise
        return returned(payload, ctx, result)

    async def arun(payload: bytes, ctx: Context) -> Any:
        try:
            result = await inner(payload, ctx)
        except BaseException as error:
            raised(ctx, error)
            raise
        return returned(payload, ctx, result)

    return arun if is_async else run


def _layer(layer: Middleware, inner: Function) -> Function:
    before, after = _of(layer, "before"), _of(layer, "after")
    if _has(layer, "around"):
        inner = _around(layer.around, inner)
    if before is None and after is None:
        return inner

    def run(payload: bytes, ctx: Context) -> Any:
        if before is not None:
            _before(before, ctx)
        try:
            result = inner(payload, ctx)
        except BaseException as error:
            _after(after, ctx, Outcome(error=error))
            raise
        _after(after, ctx, Outcome(result))
        return result

    return run


def _async_layer(layer: Middleware, inner: Function) -> Function:
    before, after = _of(layer, "before"), _of(layer, "after")
    if _has(layer, "around_async"):
        inner = _around_async(layer.around_async, inner)
    if before is None and after is None:
        return inner

    async def run(payload: bytes, ctx: Context) -> Any:
        if before is not None:
            _before(before, ctx)
        try:
            result = await inner(payload, ctx)
        except BaseException as error:
            _after(after, ctx, Outcome(error=error))
            raise
        _after(after, ctx, Outcome(result))
        return result

    return run


def _around(around: Callable[[Context, Callable[[], Any]], Any], inner: Function) -> Function:
    def run(payload: bytes, ctx: Context) -> Any:
        return around(ctx, lambda: inner(payload, ctx))

    return run


def _around_async(
    around: Callable[[Context, Callable[[], Awaitable[Any]]], Awaitable[Any]], inner: Function
) -> Function:
    async def run(payload: bytes, ctx: Context) -> Any:
        return await around(ctx, lambda: inner(payload, ctx))

    return run


def _before(before: Callable[[Context], None], ctx: Context) -> None:
    try:
        before(ctx)
    except (Verdict, Stopped):
        raise
    except Exception as error:
        raise _failed(before, error) from error


def _after(after: Callable[[Context, Outcome], None] | None, ctx: Context, outcome: Outcome) -> None:
    if after is None:
        return
    try:
        after(ctx, outcome)
    except Exception as error:
        if outcome.error is not None:
            outcome.error.add_note(f"Then {_failed(after, error)}")
        elif isinstance(error, Verdict):
            raise
        else:
            raise _failed(after, error) from error


def _failed(method: Any, error: Exception) -> MiddlewareFailed:
    return MiddlewareFailed(
        f"{type(method.__self__).__name__}.{method.__name__}() raised {type(error).__name__}: {error}"
    )


def _has(layer: Middleware, name: str) -> bool:
    return getattr(type(layer), name) is not getattr(Middleware, name)


def _of(layer: Middleware, name: str) -> Any:
    """The method, or None where the class did not write one."""
    return getattr(layer, name) if _has(layer, name) else None
