"""Effects, which let one generator implement both the blocking and the asynchronous form of a method.

The generator yields an ``Effect`` whenever it needs I/O. ``run_effects`` or ``arun_effects`` performs the effect, and
sends its result back into the generator or raises its exception there.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from tq.verdicts import Stopped

if TYPE_CHECKING:
    from tq.app.app import App

T = TypeVar("T")


class Effect(NamedTuple):
    """One action in two forms: ``run`` blocks the calling thread, and ``arun`` returns an awaitable."""

    run: Callable[[], Any]
    arun: Callable[[], Awaitable[Any]]


Effects = Generator[Effect, Any, T]
"""A generator that yields effects and finally returns a ``T``."""


def client_call(app: App, method: str, /, *args: Any, **kwargs: Any) -> Effect:
    """Return an effect that calls the named method of the app's client."""
    # The first function makes the blocking call. `app.ask` makes the same call from a coroutine.
    return Effect(lambda: getattr(app.client, method)(*args, **kwargs), partial(app.ask, method, *args, **kwargs))


def run_effects(effects: Effects[T], interrupt: Stopped | None = None) -> T:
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


async def arun_effects(effects: Effects[T]) -> T:
    """Await a generator's effects, and return the generator's result."""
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
