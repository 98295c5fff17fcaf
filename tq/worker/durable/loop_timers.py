"""Finds the event loop timeouts of a durable task's function.

A timeout such as ``asyncio.timeout`` would restart on every replay, so a task must not be suspended while it has one.
Every timer that the function has set outside its steps counts as a timeout, unless it is known to be a plain sleep or
a library's housekeeping. A form of timeout that tq has never seen therefore costs a worker slot, but is not lost.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from typing import Any, Final
from weakref import WeakSet

from tq.runtime.asyncio_timers import Timer, list_timers, track_timers
from tq.runtime.coroutine_stacks import coroutine_frames
from tq.runtime.trio_scopes import enclosing_timeouts
from tq.util.event_loop import current_loop_library
from tq.worker.durable.busy_branches import trio_branches, user_frames, with_descendants
from tq.worker.durable.loops import attempt_context_of

# The places where `async def` handlers run. A wait in a thread searches them for a timeout around that thread.
_handler_loops: Final[WeakSet[Any]] = WeakSet()
_handler_nurseries: Final[WeakSet[Any]] = WeakSet()


def track_timeouts(loop: Any) -> None:
    """Register an asyncio loop on which handlers will run, so that their timeouts can be found."""
    if loop not in _handler_loops:
        track_timers(loop)
        _handler_loops.add(loop)


def track_trio_timeouts(nursery: Any) -> None:
    """Register a trio nursery in which handlers will run, so that their timeouts can be found."""
    _handler_nurseries.add(nursery)


def has_scope_deadline() -> bool:
    """Return whether the calling coroutine is inside a trio or anyio cancel scope that has a deadline."""
    library = current_loop_library()
    scopes: Any = None if library is None else sys.modules.get("trio" if library == "trio" else "anyio")
    return scopes is not None and bool(scopes.current_effective_deadline() < math.inf)


def has_loop_timeout(context: object) -> bool:
    """Return whether any branch of this attempt's function has an active timeout outside its steps.

    If the running loop's timers cannot be listed, the result is True. That is safe, because it only prevents the task
    from being suspended.
    """
    library = current_loop_library()
    if library == "trio":
        return _has_trio_timeout(trio_branches(context), context)
    if library == "asyncio":
        timers = attempt_timers(sys.modules["asyncio"].get_running_loop(), context)
        return timers is None or any(map(_may_be_timeout, timers))
    timers = [timer for loop in list(_handler_loops) for timer in attempt_timers(loop, context) or ()]
    tasks = with_descendants(task for nursery in list(_handler_nurseries) for task in nursery.child_tasks)
    return any(map(_may_be_timeout, timers)) or _has_trio_timeout(tasks, context)


def attempt_timers(loop: Any, context: object) -> list[Timer] | None:
    """Return the asyncio timers that this attempt's function has set outside its steps, or None if they are unknown."""
    timers = list_timers(loop)
    return None if timers is None else [timer for timer in timers if attempt_context_of(timer.variables) is context]


def _may_be_timeout(timer: Timer) -> bool:
    return not timer.is_sleep() and not timer.is_housekeeping()


def _has_trio_timeout(tasks: Iterable[Any], context: object) -> bool:
    for task in tasks:
        if attempt_context_of(task.context) is context and (scopes := enclosing_timeouts(task)):
            frames = coroutine_frames(task.coro)
            # A task without user code, such as a client's connection, has no timeouts that the function set.
            if frames and not user_frames(frames):
                continue
            # Trio implements a sleep with a cancel scope.
            sleeps = sum(frame.f_code is sys.modules["trio"].sleep_until.__code__ for frame in frames)
            if len(scopes) > sleeps:
                return True
    return False
