"""Which event loop runs in this thread, and which of its tasks."""

from __future__ import annotations

import sys
from typing import Any, Literal


def current_loop_library() -> Literal["trio", "asyncio"] | None:
    """One whose library nobody has imported does not run."""
    trio: Any = sys.modules.get("trio")
    if trio is not None:
        try:
            trio.lowlevel.current_trio_token()  # ``in_trio_run`` is younger than what others may have installed
            return "trio"
        except RuntimeError:
            pass
    asyncio: Any = sys.modules.get("asyncio")
    try:
        return None if asyncio is None or asyncio.get_running_loop() is None else "asyncio"
    except RuntimeError:
        return None


def current_loop_task() -> Any:
    """The task of an event loop that runs here. None: none does."""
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
