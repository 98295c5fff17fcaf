"""Runs actions that may block forever, for the threads that must still restart or end the worker."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

ACTION_TIMEOUT_S: Final = 2.0


def run_with_time_limit(action: Callable[[], object], timeout_s: float = ACTION_TIMEOUT_S) -> None:
    """Run an action, and return after at most ``timeout_s``.

    The action runs on its own thread, so that a lock that is never released or a full pipe cannot block the caller.
    """
    thread = threading.Thread(target=action, name="tq-time-limited", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Handlers have used up all threads.
        action()
    else:
        thread.join(timeout_s)
