"""Detection of the event loop and the async task that are running in the current thread."""

from __future__ import annotations

import sys
from typing import Any, Literal


def current_loop_library() -> Literal["trio", "asyncio"] | None:
    """Return the library whose event loop runs in this thread, or None. Neither library is imported for the check."""
    trio: Any = sys.modules.get("trio")
    if trio is not None:
        try:
            trio.lowlevel.current_trio_token()  # Older versions of trio have no `in_trio_run`.
            return "trio"
        except RuntimeError:
            pass
    asyncio: Any = sys.modules.get("asyncio")
    try:
        return None if asyncio is None or asyncio.get_running_loop() is None else "asyncio"
    except RuntimeError:
        return None


def current_loop_task() -> Any:
    """Return the current trio or asyncio task, or None."""
    trio: Any = sys.modules.get("trio")
    if trio is not None:
        try:
            return trio.lowlevel.current_task()
        except RuntimeError:
            pass
    asyncio: Any = sys.modules.get("asyncio")
    try:
        return None if asyncio is None else asyncio.current_task()
    except RuntimeError:
        return None
