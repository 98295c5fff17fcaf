"""Identifies the errors with which tq rejects a wrong call, so that ``pause_on=TypeError`` can match them."""

from __future__ import annotations

from tq.errors import InvalidRequest, InvalidState, NotInHandler
from tq.worker.durable.refusals import MISPLACED


def misplaced_call_error(message: str) -> InvalidState:
    """Return the error for a call that is never allowed at its location in the code, whatever the state of any task."""
    return InvalidState(message, detail={MISPLACED: True})


def is_wrong_call(error: BaseException) -> bool:
    """Return whether tq has rejected a call because of its arguments or its location in the code."""
    if isinstance(error, InvalidState):
        return MISPLACED in error.detail
    return isinstance(error, (InvalidRequest, NotInHandler))
