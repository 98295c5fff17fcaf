"""Effects, which let one generator implement both the blocking and the asynchronous form of a method.

The generator yields an ``Effect`` whenever it needs I/O. ``run_effects`` or ``arun_effects`` performs the effect, and
sends its result back into the generator or raises its exception there.
"""

import inspect
from collections.abc import Awaitable, Callable, Generator
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import attrs

from tq.calls.interfaces import AppInterface, ClientMethod
from tq.util.running_task import CURRENT_CONTEXT, OWN_STEP_LOG
from tq.verdicts import Stopped


@attrs.frozen
class Effect[T]:
    """One action in two forms: ``run`` blocks the calling thread, and ``arun`` returns an awaitable."""

    run: Callable[[], T]
    arun: Callable[[], Awaitable[T]]

    def __iter__(self) -> Effects[T]:
        """Yield the effect. Unlike ``yield effect``, ``yield from effect`` has the type of the result."""
        result: T = yield self
        return result


type Effects[T] = Generator[Effect[Any], Any, T]
"""A generator that yields effects and finally returns a ``T``."""


CallGuard = Callable[[AppInterface, ClientMethod[..., Any], tuple[Any, ...], dict[str, Any]], Effect[Any] | None]
CALL_GUARD: Final[ContextVar[CallGuard | None]] = ContextVar("tq_call_guard", default=None)
"""An integration's hook for the block that submits an app's tasks. It can return an effect that replaces a call."""


def client_call[**P, T](
    app: AppInterface, method: ClientMethod[P, T], /, *args: P.args, **kwargs: P.kwargs
) -> Effect[T]:
    """Return an effect that calls ``method``, such as ``Client.get``, on the app's client."""
    if (guard := CALL_GUARD.get()) is not None and (guarded := guard(app, method, args, kwargs)) is not None:
        return guarded
    return direct_call(app, method, *args, **kwargs)


def direct_call[**P, T](
    app: AppInterface, method: ClientMethod[P, T], /, *args: P.args, **kwargs: P.kwargs
) -> Effect[T]:
    """Like ``client_call``, but without ``CALL_GUARD``."""
    return Effect(
        lambda: getattr(app.client, method.__name__)(*args, **kwargs), partial(app.acall, method, *args, **kwargs)
    )


def run_effects[T](effects: Effects[T], interrupt: Stopped | None = None) -> T:
    """Perform a generator's effects in the calling thread, and return the generator's result.

    ``interrupt`` is first raised in the generator, which must then be suspended.
    """
    try:
        effect = next(effects) if interrupt is None else effects.throw(interrupt)
        while True:
            try:
                result = effect.run()
            except BaseException as error:  # noqa: BLE001 - the generator handles or propagates it
                effect = effects.throw(error)
            else:
                effect = effects.send(result)
    except StopIteration as stop:
        value: T = stop.value
        return value
    except Stopped as stopped:
        if inspect.getgeneratorstate(effects) != inspect.GEN_SUSPENDED:
            raise
        # The interrupt arrived between two effects. Without it, the generator's step would never be marked as ended.
        return run_effects(effects, stopped)


async def arun_effects[T](effects: Effects[T]) -> T:
    """Await a generator's effects, and return the generator's result."""
    if (log := OWN_STEP_LOG.get()) is not None and (shield := log.find_shield()) is not None:
        with shield:
            return await arun_effects(effects)
    try:
        effect = next(effects)
        while True:
            try:
                result = await effect.arun()
            except BaseException as error:  # noqa: BLE001 - the generator handles or propagates it
                effect = effects.throw(error)
            else:
                effect = effects.send(result)
    except StopIteration as stop:
        value: T = stop.value
        return value
    except Stopped:
        if (context := CURRENT_CONTEXT.get(None)) is not None and context.step_log is not None:
            await context.step_log.finish_running_steps()
        raise
