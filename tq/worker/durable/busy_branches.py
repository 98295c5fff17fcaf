"""Finds the concurrent branches of a durable task that are working, as opposed to waiting in one of tq's waits.

Suspending a task interrupts such a branch, and nothing would resume it until one of the durable waits ends. A branch
that only waits for other branches, as in ``gather`` or at the end of a nursery, is not busy. Anything that this module
does not recognize counts as busy, which merely delays the suspension.
"""

from __future__ import annotations

import sys
from collections.abc import Container, Iterable, Iterator
from types import FrameType
from typing import Any, Final

from tq.runtime.asyncio_tasks import TASK_VARIABLES, awaited_futures, task_variables
from tq.runtime.coroutine_stacks import coroutine_frames, is_joining
from tq.runtime.frames import current_frames, module_of
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.worker.durable.loops import attempt_context_of

_INVOKING_MODULE: Final = "tq.worker.executors.invoke"
_LIBRARIES: Final = ("tq.", "trio.", "asyncio.", "anyio.")
AGENT_MODULES: Final = ("pydantic_ai.", "pydantic_graph.", "asyncio.locks")
"""The modules in which the branches that coordinate an agent run are blocked while one of its tools waits.

Pydantic AI starts some branches directly on ``asyncio.Event.wait``, so they have no frame of its own.
"""


def find_busy_branch(context: object, waiting: Container[object], ignored_modules: tuple[str, ...] = ()) -> str | None:
    """Return the name of a function in which part of a durable task is still working, or None if every part is waiting.

    Suspending the task would interrupt that work. The parts, or *branches*, are the trio or asyncio tasks that run the
    task function. A branch is not working if it is in ``waiting``, which contains the branches in a durable wait such
    as ``tq.sleep``. Nor is it working if it only waits for other branches. A branch is left out if the function in
    which it is blocked belongs to a module with one of the prefixes in ``ignored_modules``.
    """
    library = current_loop_library()
    if library is None:
        return None
    tasks = set(trio_branches(context) if library == "trio" else _asyncio_branches(context))
    for task in tasks:
        if task in waiting or task is current_loop_task():
            continue
        frames = coroutine_frames(task.coro if library == "trio" else task.get_coro())
        if not is_joining(frames) and not (library == "asyncio" and _awaits_only(task, tasks)):
            # Report the innermost frame of the user's code, or a library frame if there is no such frame.
            own_frames = user_frames(frames) or frames
            if not own_frames:
                return repr(task)
            if not module_of(own_frames[-1]).startswith(ignored_modules):
                return own_frames[-1].f_code.co_qualname
    return None


def can_find_branches() -> bool:
    """Return whether ``find_busy_branch`` sees every branch on the running event loop."""
    return current_loop_library() == "trio" or TASK_VARIABLES.is_available()


def is_handler_thread() -> bool:
    """Return whether the caller runs in the thread of a ``def`` task function, and not in a thread that it started.

    Only the function's own thread has the worker's code that invoked the function (``_INVOKING_MODULE``) on its stack.
    """
    return any(module_of(frame) == _INVOKING_MODULE for frame in current_frames())


def user_frames(frames: list[FrameType]) -> list[FrameType]:
    """Return the frames that belong neither to tq nor to an event loop library."""
    return [frame for frame in frames if not module_of(frame).startswith(_LIBRARIES)]


def trio_branches(context: object) -> Iterator[Any]:
    """Return the trio tasks that run this attempt's function: the outermost one and all of its descendants."""
    root = current_loop_task()
    while root.parent_nursery is not None and attempt_context_of(root.parent_nursery.parent_task.context) is context:
        root = root.parent_nursery.parent_task
    return with_descendants([root])


def with_descendants(tasks: Iterable[Any]) -> Iterator[Any]:
    """Yield these trio tasks and all of their descendants."""
    remaining = list(tasks)
    while remaining:
        task = remaining.pop()
        yield task
        remaining += [child for nursery in task.child_nurseries for child in nursery.child_tasks]


def _asyncio_branches(context: object) -> Iterator[Any]:
    """Yield the current asyncio task, and every task whose context variables show that it belongs to this attempt."""
    yield current_loop_task()
    for task in sys.modules["asyncio"].all_tasks():
        if (variables := task_variables(task)) is not None and attempt_context_of(variables) is context:
            yield task


def _awaits_only(task: Any, tasks: Container[object]) -> bool:
    """Return whether an asyncio task is known to wait only for other ``tasks``."""
    futures = awaited_futures(task)
    return futures is not None and all(future in tasks or future.done() for future in futures)
