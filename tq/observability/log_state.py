"""The parts of a process's log that a worker can use without importing structlog. ``log_setup`` configures them.

An embedded worker logs through its host's ``logging``, so structlog would only cost it memory and startup time.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence


class PrintBuffer:
    """The base class of tq's replacements for standard output and error, which buffer unfinished lines."""


class _State:
    level_and_format: Sequence[str] = ()


def record_settings(level: str, format_: str) -> None:
    _State.level_and_format = level, format_


def current_settings() -> Sequence[str]:
    """Return the level and the format, for a child process. Empty if logging is not configured."""
    return _State.level_and_format


def flush_printed() -> None:
    """Write this thread's unfinished printed lines to a JSON log."""
    for stream in (sys.stdout, sys.stderr):
        if issubclass(type(stream), PrintBuffer):
            stream.flush()
