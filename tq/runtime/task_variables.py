"""Finds the context variables of the task that another thread's event loop is running.

Neither trio nor asyncio offers this to other threads, so the loop's own stack frame is inspected.
"""

import contextvars
from types import FrameType
from typing import Final

lazy import trio

from tq.runtime.capability import Capability
from tq.runtime.frames import current_frames

_PROBE_MARK: Final = contextvars.ContextVar[bool]("tq_probe")


def scheduled_variables(frame: FrameType) -> contextvars.Context | None:
    """Return the variables of the task or callback that ``frame`` has resumed, if it is an event loop's frame."""
    function = frame.f_globals.get("__name__"), frame.f_code.co_name
    if function == ("trio._core._run", "unrolled_run"):
        return getattr(frame.f_locals.get("task"), "context", None)
    if function == ("asyncio.events", "_run"):
        return getattr(frame.f_locals.get("self"), "_context", None)
    return None


async def _finds_own_variables() -> bool:
    _PROBE_MARK.set(True)
    found = (variables for frame in current_frames() if (variables := scheduled_variables(frame)) is not None)
    return _PROBE_MARK in next(found, ())


def _probe_trio() -> bool:

    return trio.run(_finds_own_variables)


TRIO_TASK: Final = Capability(
    "find the task that blocks a trio event loop",
    "If a subtask of a handler blocks the loop, the worker restarts without failing that attempt.",
    _probe_trio,
)
