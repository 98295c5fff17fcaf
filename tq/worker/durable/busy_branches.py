"""Finds the concurrent branches of a durable task that are working, as opposed to waiting in one of tq's waits.

Suspending a task interrupts such a branch, and nothing would resume it until one of the durable waits ends. A branch
that only waits for other branches, as in ``gather`` or at the end of a nursery, is not busy. Anything that this module
does not recognize counts as busy, which merely delays the suspension.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Container, Iterator
from types import AsyncGeneratorType, FrameType
from typing import TYPE_CHECKING, Any, Final

from tq.util.event_loop import current_loop_library, current_loop_task
from tq.worker.durable.loops import attempt_context_of

if TYPE_CHECKING:
    from tq.worker.context import Context

_JOINING_FUNCTIONS: Final[dict[str, tuple[str, ...]]] = {
    "Nursery._nested_child_finished": ("trio.",),
    "TaskGroup.__aexit__": ("asyncio.", "anyio."),
}
"""The functions in which a branch waits for the branches that it started, with the prefixes of their modules."""
_INVOKING_MODULE: Final = "tq.worker.executors.invoke"
_LIBRARIES: Final = ("tq.", "trio.", "asyncio.", "anyio.")
AGENT_MODULES: Final = ("pydantic_ai.", "pydantic_graph.", "asyncio.locks")
"""The modules in which the branches that coordinate an agent run are blocked while one of its tools waits.

Pydantic AI starts some branches directly on ``asyncio.Event.wait``, so they have no frame of its own.
"""
_GENERATOR_CALL_TYPES: Final = ("async_generator_asend", "async_generator_athrow")


def find_busy_branch(context: Context, waiting: Container[object], ignored_modules: tuple[str, ...] = ()) -> str | None:
    """Return the name of a function in which part of a durable task is still working, or None if every part is waiting.

    Suspending the task would interrupt that work. The parts, or *branches*, are the trio or asyncio tasks that run the
    task function. A branch is not working if it is in ``waiting``, which contains the branches in a durable wait such
    as ``tq.sleep``. Nor is it working if it only waits for other branches. A branch is left out if the function in
    which it is blocked belongs to a module with one of the prefixes in ``ignored_modules``.
    """
    library = current_loop_library()
    if library is None:
        return None
    tasks = set(_trio_tasks(context) if library == "trio" else _asyncio_tasks(context))
    for task in tasks:
        if task in waiting or task is current_loop_task():
            continue
        frames = list(_frames(task.coro if library == "trio" else task.get_coro()))
        if not any(map(_is_joining, frames)) and not (library == "asyncio" and _awaits_only(task, frames, tasks)):
            # Report the innermost frame of the user's code, or a library frame if there is no such frame.
            own_frames = [frame for frame in frames if not _module(frame).startswith(_LIBRARIES)] or frames
            if not own_frames:
                return repr(task)
            if not _module(own_frames[-1]).startswith(ignored_modules):
                return own_frames[-1].f_code.co_qualname
    return None


def is_handler_thread() -> bool:
    """Return whether the caller runs in the thread of a ``def`` task function, and not in a thread that it started.

    Only the function's own thread has the worker's code that invoked the function (``_INVOKING_MODULE``) on its stack.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and _module(frame) != _INVOKING_MODULE:
        frame = frame.f_back
    return frame is not None


def _trio_tasks(context: Context) -> Iterator[Any]:
    """Yield the trio tasks that run this attempt's function: the outermost one and all of its descendants."""
    root = current_loop_task()
    while root.parent_nursery is not None and attempt_context_of(root.parent_nursery.parent_task.context) is context:
        root = root.parent_nursery.parent_task
    remaining = [root]
    while remaining:
        task = remaining.pop()
        yield task
        remaining += [child for nursery in task.child_nurseries for child in nursery.child_tasks]


def _asyncio_tasks(context: Context) -> Iterator[Any]:
    """Yield the current asyncio task, and every task whose context variables show that it belongs to this attempt."""
    yield current_loop_task()
    for task in sys.modules["asyncio"].all_tasks():
        if hasattr(task, "get_context"):
            candidates = [task.get_context()]
        else:  # On Python 3.11, a task's context is reachable only through the callback that will wake it.
            callbacks = getattr(getattr(task, "_fut_waiter", None), "_callbacks", None) or ()
            candidates = [variables for wake, variables in callbacks if getattr(wake, "__self__", None) is task]
        if any(attempt_context_of(variables) is context for variables in candidates):
            yield task


def _awaits_only(task: Any, frames: list[FrameType], tasks: Container[object]) -> bool:
    """Return whether an asyncio task only waits for other ``tasks``: directly, in ``gather`` or in ``asyncio.wait``.

    ``frames`` is the task's stack, outermost first.
    """
    # `_fut_waiter` is the future on which the task is blocked.
    remaining = [getattr(task, "_fut_waiter", None)]
    # `asyncio.wait` blocks on a private future. The futures that it really awaits are in its variable `fs`.
    if frames and _module(frames[-1]) == "asyncio.tasks" and frames[-1].f_code.co_name == "_wait":
        remaining = list(frames[-1].f_locals.get("fs", remaining))
    while remaining:
        future = remaining.pop()
        # The future of `gather` lists the gathered futures in `_children`.
        if hasattr(future, "_children"):
            remaining += getattr(future, "_children", ())
        elif future is None or not (future in tasks or future.done()):
            return False
    return True


def _frames(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, outermost first."""
    while True:
        # Awaiting an async generator goes through a helper object, which has no attribute for the generator. Find the
        # generator through the garbage collector instead.
        if type(coroutine).__name__ in _GENERATOR_CALL_TYPES:
            coroutine = next(item for item in gc.get_referents(coroutine) if isinstance(item, AsyncGeneratorType))
        # Coroutines, generators and async generators use different names for their frame and for what they await.
        frame = _first_attribute(coroutine, "cr_frame", "gi_frame", "ag_frame")
        if frame is None:
            return
        yield frame
        coroutine = _first_attribute(coroutine, "cr_await", "gi_yieldfrom", "ag_await")


def _first_attribute(value: object, *names: str) -> Any:
    """Return the first of the named attributes that ``value`` has, or None."""
    return next((getattr(value, name) for name in names if hasattr(value, name)), None)


def _is_joining(frame: FrameType) -> bool:
    """Return whether the frame is the exit of a nursery or task group, which only waits for its child tasks."""
    # `_JOINING_FUNCTIONS` maps the names of those exit functions to the prefixes of the modules that define them.
    return _module(frame).startswith(_JOINING_FUNCTIONS.get(frame.f_code.co_qualname, ()))


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
