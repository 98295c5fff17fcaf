"""Detects blocking waits on an event loop's thread, which would stall every coroutine on that loop.

In a user's own event loop, such a wait causes a warning. In a worker's event loop, it raises an error.
"""

import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any, Final

from tq.errors import InvalidState
from tq.runtime.frames import caller_frame
from tq.util.event_loop import current_loop_library
from tq.util.host_process import has_embedded_worker
from tq.util.running_task import CURRENT_CONTEXT
from tq.verdicts import Stopped

WAIT_ALTERNATIVES: Final = (
    "`await handle.aresult()`, `await handle.acancel(wait=...)`, or `await client.wait()` with an AsyncClient"
)
EVENTS_ALTERNATIVES: Final = (
    "`async for` with `as_completed(handles)`, `handle.aevents()`, or `client.events()` of an AsyncClient"
)


class CallerGone(BaseException):
    """Ends a thread's wait after the coroutine that it was waiting for has been cancelled.

    It is not an ``Exception``, so that no retry logic catches it.
    """


class _CallerState(threading.local):
    """Per-thread state. ``cancelled`` is set when the coroutine that this thread serves is cancelled.

    It is None if the thread is not serving a coroutine.
    """

    cancelled: threading.Event | None = None
    stopped_fence: int | None = None  # The attempt for which `check_caller` has raised `Stopped`.


CALLER: Final = _CallerState()


def needs_caller_checks() -> bool:
    """Return whether a wait in this thread must call ``check_caller`` periodically."""
    return CALLER.cancelled is not None or has_embedded_worker()


def check_caller() -> None:
    """End a wait whose coroutine was cancelled, or whose task an embedded worker has stopped without an interrupt.

    Like an interrupt, ``Stopped`` is raised once, so that the task's cleanup can still use the client.
    """
    if CALLER.cancelled is not None:
        if CALLER.cancelled.is_set():
            raise CallerGone
        return
    context = CURRENT_CONTEXT.get(None) if has_embedded_worker() else None
    if context is not None and context.cancelled and CALLER.stopped_fence != context.fence:
        CALLER.stopped_fence = context.fence
        raise Stopped


def call_for_coroutine(cancelled: threading.Event, call: Callable[[], Any]) -> Any:
    """Run the blocking function ``call`` in this thread, on behalf of a coroutine that awaits its result.

    The coroutine sets ``cancelled`` when it is cancelled. Client waits inside ``call`` then raise ``CallerGone``, which
    frees the thread.
    """
    CALLER.cancelled = cancelled
    try:
        return call()
    finally:
        CALLER.cancelled = None


class _ActiveHandlers(threading.local):
    """The number of ``async def`` handlers that are in progress in this thread.

    This is not a context variable, because a worker discards the runner of an attempt that has set one.
    """

    count = 0


_ACTIVE_HANDLERS: Final = _ActiveHandlers()


def is_in_event_loop() -> bool:
    """Return whether blocking this thread would stall an event loop.

    Jupyter's loop does not count, because it runs every cell and has nothing else to do.
    """
    library = current_loop_library()
    return library == "trio" or (library == "asyncio" and "ipykernel" not in sys.modules)


def enter_async_handler() -> None:
    """Count an ``async def`` task handler that has started, so that ``is_in_async_handler`` can detect it."""
    _ACTIVE_HANDLERS.count += 1


def exit_async_handler() -> None:
    """Stop counting an ``async def`` task handler that has finished. See ``enter_async_handler``."""
    _ACTIVE_HANDLERS.count -= 1


def is_in_async_handler() -> bool:
    """Return whether this thread runs a worker's event loop, where blocking could stall the very task being awaited."""
    is_host_code = has_embedded_worker() and CURRENT_CONTEXT.get(None) is None
    return _ACTIVE_HANDLERS.count > 0 and not is_host_code and is_in_event_loop()


def report_blocking_wait(alternatives: str) -> None:
    """Warn that the caller is about to block an event loop, and suggest the asynchronous ``alternatives``.

    Inside an ``async def`` task handler, raise ``InvalidState`` instead, because the wait would stall the worker's
    other tasks.
    """
    message = f"this synchronous wait blocks the event loop and every coroutine on it. Use {alternatives}."
    if is_in_async_handler():
        raise InvalidState(message, detail={"instead": alternatives})
    frame, level = caller_frame(0), 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("tq."):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)  # Attribute the warning to the first frame outside tq.
