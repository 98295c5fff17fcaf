"""The parts of a process's log that a worker can use without importing structlog. ``log_setup`` configures them.

An embedded worker logs through its host's ``logging``, so structlog would only cost it memory and startup time.
"""

import sys
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Final

NESTING_MAX: Final = 2
_depth: Final = ContextVar("tq_log_depth", default=0)


class PrintBuffer:
    """The base class of tq's replacements for standard output and error, which buffer unfinished lines."""

    is_in_use = False  # Whether this process has created one.


class _State:
    level_and_format: Sequence[str] = ()


def record_settings(level: str, format_: str) -> None:
    _State.level_and_format = level, format_


def current_settings() -> Sequence[str]:
    """Return the level and the format, for a child process. Empty if logging is not configured."""
    return _State.level_and_format


def flush_printed() -> None:
    """Write this thread's unfinished printed lines to a JSON log."""
    for stream in (sys.stdout, sys.stderr) if PrintBuffer.is_in_use else ():
        if issubclass(type(stream), PrintBuffer):
            stream.flush()


class Rendering:
    """A block in which tq renders a line, and thus calls ``__repr__`` methods that may log again.

    Python's recursion limit does not suffice to end that. Each level renders its values several times and survives a
    ``RecursionError``, so the work would grow exponentially.
    """

    __slots__ = ("_token",)

    def __enter__(self) -> None:
        self._token = _depth.set(_depth.get() + 1)

    def __exit__(self, *_error: object) -> None:
        _depth.reset(self._token)


def is_rendering() -> bool:
    return _depth.get() > 0


def is_nested_too_deeply() -> bool:
    """Return whether a line that is logged now must be dropped."""
    return _depth.get() >= NESTING_MAX
