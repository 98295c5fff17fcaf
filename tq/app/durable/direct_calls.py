"""Warns if a durable task calls another task directly, outside a step, so that every replay repeats the call.

A task that consists of steps or waits is a valid subroutine, because its caller's history records them. The warning
therefore comes only after a call has ended without starting any durable operation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar, cast

from tq.app.definition import Definition
from tq.app.durable.context import context_outside_step
from tq.util.warn_once import OnceLogger
from tq.worker.context import AttemptContext, current
from tq.worker.durable.branches import STARTED_OPERATIONS

R = TypeVar("R")
_REPEATED_CALLS: Final = OnceLogger()


def is_replayed_call(definition: Definition) -> bool:
    """Return whether each replay of the running task would repeat a direct call of this task."""
    context = context_outside_step()
    if context is None or context.step_log is None or not context.step_log.is_durable:
        return False
    # A durable task is written to be replayed. Other code that collects operations may store the outcome itself.
    return not definition.is_durable and not STARTED_OPERATIONS.get()


def call_watched(definition: Definition, function: Callable[[], R]) -> R:
    """Make a direct call of a task, and warn if it starts no durable operation."""
    caller = cast("AttemptContext", current())
    if definition.is_async:
        return cast("R", _await_watched(caller, definition.name, function))
    with _watching(caller, definition.name):
        return function()


async def _await_watched(caller: AttemptContext, name: str, function: Callable[[], Any]) -> Any:
    with _watching(caller, name):
        return await function()


@contextmanager
def _watching(caller: AttemptContext, name: str) -> Iterator[None]:
    operations: list[str] = []
    token = STARTED_OPERATIONS.set((*STARTED_OPERATIONS.get(), operations))
    try:
        yield
    except GeneratorExit:  # The garbage collector closes a coroutine in another context, where the token is invalid.
        raise
    except BaseException:
        STARTED_OPERATIONS.reset(token)
        raise
    STARTED_OPERATIONS.reset(token)
    if operations:
        return
    _REPEATED_CALLS.warn(
        (caller.type, name),
        "tq: durable task %s calls task %s directly, outside a step, so every replay repeats the call and its "
        "effects. Use its `.task(...)` to run it as a child task, or call it in a step. If it has no effects, call "
        "its `.function(...)` to avoid this warning.",
        caller.type,
        name,
    )
