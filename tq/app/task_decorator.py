"""The static types of ``@app.task(...)``. ``App.task`` and ``App.durable_task`` repeat its overloads."""

from collections.abc import Callable, Coroutine
from typing import Any, Never, Protocol, overload

from tq.app.task import AsyncTask, Task
from tq.app.workflows.workflow import Workflow


class NoCoroutine[R](Protocol):
    """A union member that keeps an overload for ``def`` functions from also matching an ``async def`` function.

    If both overloads match and the signature contains ``Any``, mypy gives the task the type ``Any``. For a coroutine,
    this member suggests a second value for the result type, so mypy infers none and skips the overload.
    """

    def __await__(self) -> Any: ...

    def close(self) -> R: ...


class TaskDecorator(Protocol):
    """The decorator that ``app.task(...)`` returns when it is called with options."""

    # Without this overload, pyright would take a `def` function that returns `Any` for a coroutine function.
    @overload
    def __call__[**P](self, function: Callable[P, Never], /) -> Task[P, Any]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__[**P, R](self, function: Callable[P, Coroutine[Any, Any, Workflow[R]]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__[**P, R](self, function: Callable[P, Coroutine[Any, Any, R | Workflow[R]]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__[**P, R](self, function: Callable[P, Workflow[R]], /) -> Task[P, R]: ...

    @overload
    def __call__[**P, R](self, function: Callable[P, R | Workflow[R] | NoCoroutine[R]], /) -> Task[P, R]: ...
