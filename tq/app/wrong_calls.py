"""Builds the error with which tq rejects a misplaced call, which counts as a programming error."""

from __future__ import annotations

from tq.errors import InvalidState
from tq.worker.attempts.programming_errors import MISPLACED


def misplaced_call_error(message: str) -> InvalidState:
    """Return the error for a call that is never allowed at its location in the code, whatever the state of any task."""
    return InvalidState(message, detail={MISPLACED: True})
