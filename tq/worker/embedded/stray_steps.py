"""Warns about a step that a task may have called in a thread of its own, where the result is not stored.

``tq worker`` raises an error there. An embedded worker cannot, because its host may call steps as plain functions.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from tq.util.warn_once import OnceLogger

_STRAY_STEPS: Final = OnceLogger()
_checks: Final[list[Callable[[], bool]]] = []


@contextmanager
def watch_for_stray_steps(is_running_tasks: Callable[[], bool]) -> Iterator[None]:
    _checks.append(is_running_tasks)
    try:
        yield
    finally:
        _checks.remove(is_running_tasks)


def warn_if_stray(name: str) -> None:
    """Check a call of the step ``name`` that belongs to no task."""
    if any(check() for check in tuple(_checks)) and threading.current_thread() is not threading.main_thread():
        _STRAY_STEPS.warn(
            name,
            "tq: step %s was called outside any task, so its result is not stored. If a task made this call in "
            "another thread, wrap the function with `step()` inside the task, as in `pool.map(step(f), files)`.",
            name,
        )
