"""Finds the line of the application that has made a call, for the report of a paused task."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from types import FrameType
from typing import Any, Final, NamedTuple

from tq.runtime.frames import current_frames, frames_from, module_of, thread_frame
from tq.util.event_loop import current_loop_task
from tq.worker.durable.busy_branches import task_frames

_LIBRARIES: Final = frozenset(
    {
        "tq",
        "trio",
        "anyio",
        "asgiref",
        "celery",
        "kombu",
        "django",
        "outcome",
        "pydantic_ai",
        "pydantic_graph",
    }
)
_INVOKING_MODULE: Final = "tq.app.invoke"


class CallSite(NamedTuple):
    module: str
    path: str
    line: int

    def __str__(self) -> str:
        """Return ``package/module.py:LINE``, which does not depend on where the application is installed."""
        parts = self.path.replace("\\", "/").split("/")
        depth = self.module.count(".") + (2 if parts[-1] == "__init__.py" else 1)
        return f"{'/'.join(parts[-depth:])}:{self.line}"


def current_site() -> CallSite | None:
    """Return the innermost line of the application in the calling coroutine or thread, if it has one."""
    task = current_loop_task()
    outermost = None if task is None else next(iter(task_frames(task)), None)
    return _first_site(current_frames(), outermost)


def blocked_site(thread_id: int, task: Any) -> CallSite | None:
    """Return the line of the application at which a trio or asyncio task, or else a thread, is blocked."""
    return _first_site(frames_from(thread_frame(thread_id)) if task is None else reversed(task_frames(task)))


def is_application_module(module: str) -> bool:
    package = module.partition(".")[0]
    return package not in _LIBRARIES and package not in sys.stdlib_module_names


def _first_site(frames: Iterable[FrameType], outermost: FrameType | None = None) -> CallSite | None:
    for frame in frames:
        module = module_of(frame)
        if is_application_module(module):
            return CallSite(module, frame.f_code.co_filename, frame.f_lineno)
        # The remaining frames belong to the program that runs the worker or the event loop.
        if frame is outermost or module == _INVOKING_MODULE:
            break
    return None
