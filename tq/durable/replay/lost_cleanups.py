"""Detects that an error or a cancellation has ended a ``finally`` block or a context manager's exit early.

The cleanup of such a task counts as failed, so an erasure keeps the task as the record of the work that is still due.
"""

import sys
from typing import Final

from tq.client.inheritance import EXIT_METHODS
from tq.runtime.finally_blocks import is_in_finally
from tq.runtime.frames import module_of
from tq.runtime.raise_sites import frames_of
from tq.util.error_chain import find_causes

_PLUMBING: Final = frozenset({"tq", "trio", "anyio", *sys.stdlib_module_names})
"""The packages whose own blocks only pass the task's exceptions on."""
_OPERATIONS: Final = "tq.durable.operations"


def has_aborted_cleanup(error: BaseException) -> bool:
    """Return whether this exception, or one that has led to it, was raised inside a cleanup block."""
    return any(
        _was_raised_in_cleanup(cause)
        for cause in find_causes(error, includes_suppressed=True)
        if isinstance(cause, Exception) or not _is_repeated_cancellation(cause)
    )


def _is_repeated_cancellation(error: BaseException) -> bool:
    """Return whether a cleanup has met the cancellation that started it, as in ``finally: await cancelled_task``."""
    return error.__context__ is not None and not isinstance(error.__context__, Exception)


def _was_raised_in_cleanup(error: BaseException) -> bool:
    is_in_exit = False
    for frame in frames_of(error):
        module = module_of(frame)
        if module.startswith(_OPERATIONS):  # An exit's own errors, such as a failed commit, are ordinary failures.
            return is_in_exit
        package = module.partition(".")[0]
        if package not in _PLUMBING and is_in_finally(frame):
            return True
        is_in_exit |= frame.f_code.co_name in EXIT_METHODS and (package == "contextlib" or package not in _PLUMBING)
    return False
