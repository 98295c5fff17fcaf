"""Blocking waits in a coroutine: its event loop stands still meanwhile. Who harms
himself so is warned, a handler is refused."""

from __future__ import annotations

import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any, Final

from tq.errors import InvalidState
from tq.util.event_loop import current_loop_library

WAIT_ALTERNATIVES: Final = (
    "`await handle.aresult()`, `await handle.acancel(wait=...)`, or `await client.wait()` with an AsyncClient"
)
EVENTS_ALTERNATIVES: Final = (
    "`async for` with `as_completed(handles)`, `handle.aevents()`, or `client.events()` of an AsyncClient"
)


class CallerGone(BaseException):
    """Ends a wait that a thread does for a coroutine, when that was cancelled and nobody wants the answer. No
    ``Exception``: nothing is repeated for it."""


class _CallerState(threading.local):
    """gone: set when the coroutine is for which this thread waits; None: it waits for itself."""

    cancelled: threading.Event | None = None


CALLER: Final = _CallerState()


def call_for_coroutine(gone: threading.Event, call: Callable[[], Any]) -> Any:
    """In the thread that does it."""
    CALLER.cancelled = gone
    try:
        return call()
    finally:
        CALLER.cancelled = None


class _ActiveHandlers(threading.local):
    """
    Attributes:
        count: coroutines of handlers that are under way in this thread. No context variable: a worker gives
            up the runner of a job that has set one.
    """

    count = 0


_ACTIVE_HANDLERS: Final = _ActiveHandlers()


def is_in_event_loop() -> bool:
    """An event loop runs in this thread, and has something else to do. That of a
    notebook, which runs each cell, has not."""
    loop = current_loop_library()
    return loop == "trio" or (loop == "asyncio" and "ipykernel" not in sys.modules)


def enter_async_handler() -> None:
    _ACTIVE_HANDLERS.count += 1


def exit_async_handler() -> None:
    _ACTIVE_HANDLERS.count -= 1


def is_in_async_handler() -> bool:
    """A worker's event loop runs here: a wait would hold up other tasks, or for ever the one that is waited for."""
    return _ACTIVE_HANDLERS.count > 0 and is_in_event_loop()


def report_blocking_wait(instead: str) -> None:
    """Who is about to wait so. Raises InvalidState in a handler, where others would pay for it."""
    text = f"this synchronous wait blocks the event loop and every coroutine on it. Use {instead}."
    if is_in_async_handler():
        raise InvalidState(text, detail={"instead": instead})
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("tq."):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, RuntimeWarning, stacklevel=level)  # at the line of who called us
