"""Several requests to the broker as one call, written once for threads and coroutines.

Such a call is a generator: it yields a ``Request`` for each, gets its answer, or its error, and returns its own.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from typing import TYPE_CHECKING, Any, TypeVar

import attrs

if TYPE_CHECKING:
    from tq.app.app import App

S = TypeVar("S")
T = TypeVar("T")


@attrs.frozen(init=False)
class Request:
    """A method of the client, and what it is called with."""

    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def __init__(self, verb: str, *args: Any, **kwargs: Any) -> None:
        self.__attrs_init__(verb, args, kwargs)


Requests = Generator[Request, Any, T]


def run_requests(app: App, requests: Requests[T]) -> T:
    return drive(requests, lambda one: getattr(app.client, one.method)(*one.args, **one.kwargs))


async def arun_requests(app: App, requests: Requests[T]) -> T:
    return await adrive(requests, lambda one: app.ask(one.method, *one.args, **one.kwargs))


def drive(steps: Generator[S, Any, T], do: Callable[[S], Any]) -> T:
    """What the generator returns, which gets what becomes of each of its steps."""
    try:
        step = next(steps)
        while True:
            try:
                answer = do(step)
            except BaseException as error:  # noqa: BLE001 - for the generator, which lets it pass
                step = steps.throw(error)
            else:
                step = steps.send(answer)
    except StopIteration as done:
        value: T = done.value
        return value


async def adrive(steps: Generator[S, Any, T], do: Callable[[S], Awaitable[Any]]) -> T:
    try:
        step = next(steps)
        while True:
            try:
                answer = await do(step)
            except BaseException as error:  # noqa: BLE001 - as above
                step = steps.throw(error)
            else:
                step = steps.send(answer)
    except StopIteration as done:
        value: T = done.value
        return value
