"""Finds the line of the application that has made a call, for the report of a paused task."""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Coroutine, Iterable
from contextvars import ContextVar
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple

from tq.durable.replay.branches import current_asyncio_tasks
from tq.durable.replay.loops import task_frames
from tq.runtime.discarded_result import call_location, is_loop_condition, is_result_kept
from tq.runtime.frames import current_frames, frames_from, module_of, thread_frame
from tq.util.event_loop import current_loop_task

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


# ---- Readings of the clock ---------------------------------------------------------------------------
# A thread that takes items from a queue gets other items in a replay. The reading before a step then differs too, which
# is harmless if that reading does not belong to the step's item.


class _Reading(NamedTuple):
    thread_id: int
    calls: list[tuple[CodeType, int]]
    follows_own_step: bool


_LAST_READING: Final[ContextVar[_Reading | None]] = ContextVar("tq_last_reading", default=None)


def note_reading(*, follows_own_step: bool) -> None:
    """Note where the calling thread reads the clock, and whether the same thread has called the previous step."""
    _LAST_READING.set(_Reading(threading.get_ident(), _application_calls(), follows_own_step))


def may_share_item_with_reading() -> bool:
    """Return whether the thread's last reading may belong to the same item as the step that the thread is calling.

    It does not if it follows a step further down in the code, and so belongs to a loop's previous iteration. Nor does
    it if it was a loop's condition, which is tested before the thread takes an item.
    """
    reading = _LAST_READING.get()
    if reading is None or reading.thread_id != threading.get_ident() or not reading.calls:
        return True
    is_further_down = [offset for _, offset in reading.calls] > [offset for _, offset in _application_calls()]
    return not (is_further_down and reading.follows_own_step) and not is_loop_condition(*reading.calls[-1])


def _application_calls() -> list[tuple[CodeType, int]]:
    """Return the code and the offset of each call that the application is making, the outermost first."""
    return [call_location(frame) for frame in current_frames() if is_application_module(module_of(frame))][::-1]


# ---- Steps that were never awaited -------------------------------------------------------------------
# Finds the steps whose coroutine a task function has created, but has neither started nor closed.


class _Created(NamedTuple):
    coroutine: Coroutine[Any, Any, Any]
    name: str
    code: CodeType
    offset: int
    site: CallSite
    follows: object  # The previous coroutine's token, if that had not started when this one was created.


class UnstartedSteps:
    """The coroutines of steps that one call of a task function has created, and has not started yet."""

    def __init__(self) -> None:
        self.is_concurrent = False  # Whether another coroutine than the function's own has started an operation.
        self._created: dict[object, _Created] = {}
        self._latest: object = None
        self._used_sites: set[tuple[CodeType, int]] = set()

    def add(self, token: object, coroutine: Coroutine[Any, Any, Any], name: str, caller: FrameType) -> None:
        site = CallSite(module_of(caller), caller.f_code.co_filename, caller.f_lineno)
        follows = self._latest if self._latest in self._created else None
        self._created[token] = _Created(coroutine, name, *call_location(caller), site, follows)
        self._latest = token

    def note_start(self, token: object) -> None:
        if (created := self._created.pop(token, None)) is not None:
            self._used_sites.add((created.code, created.offset))

    def find_forgotten(self) -> _Created | None:
        """Return the first step that the function, which has returned, has evidently forgotten to await."""
        is_prepared: dict[object, bool] = {None: False}  # Whether a coroutine was created along with one that has run.
        for token, created in list(self._created.items()):
            is_prepared[token] = is_prepared.get(created.follows, True)
        unstarted = [
            created
            for token, created in list(self._created.items())
            if inspect.getcoroutinestate(created.coroutine) == inspect.CORO_CREATED
            and not (is_prepared.get(token) and self._may_be_alternative(created))
        ]
        if not unstarted:
            return None
        tasks = {task.get_coro(): task for task in current_asyncio_tasks()}
        forgotten = [
            created
            for created in unstarted
            if (
                not tasks[created.coroutine].cancelling() if created.coroutine in tasks else self._is_forgotten(created)
            )
        ]
        for created in forgotten:
            if created.coroutine not in tasks:
                created.coroutine.close()  # Python need not warn about it too.
        return next(iter(forgotten), None)

    def _may_be_alternative(self, created: _Created) -> bool:
        """Return whether the code may have stopped early in a list of calls, or cancelled the call's branch."""
        return self.is_concurrent or not is_result_kept(created.code, created.offset)

    def _is_forgotten(self, created: _Created) -> bool:
        if (created.code, created.offset) in self._used_sites:  # The code has stopped early in a list of calls.
            return False
        # A function that received the coroutine may have lost a race before it could await it.
        return not self.is_concurrent or is_result_kept(created.code, created.offset)
