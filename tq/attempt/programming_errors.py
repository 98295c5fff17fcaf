"""Recognizes programming errors, which are reported immediately and pause a saga, and calls that tq has rejected."""

from typing import Final

from tq.attempt.outcomes import MiddlewareFailed
from tq.errors import InvalidRequest, InvalidState, NotInHandler
from tq.model.programming_errors import PROGRAMMING_ERRORS
from tq.verdicts import Verdict, deciding, parts_of

MISPLACED: Final = "misplaced"
"""The entry in the ``detail`` of an ``InvalidState`` for a call that is never allowed at its location in the code."""


def is_programming_error(error: BaseException) -> bool:
    return isinstance(error, PROGRAMMING_ERRORS) or is_wrong_call(error)


def is_wrong_call(error: BaseException) -> bool:
    """Return whether tq has rejected a call because of its arguments or its location in the code."""
    if isinstance(error, InvalidState):
        return MISPLACED in error.detail
    return isinstance(error, (InvalidRequest, NotInHandler))


def list_wrapped_errors(error: BaseException) -> list[BaseException]:
    """Return the errors in a group or in ``MiddlewareFailed``, or none if a ``Verdict`` decides about the retry."""
    if isinstance(deciding(error), Verdict):
        return []
    cause = error.__cause__ if isinstance(error, MiddlewareFailed) else None
    return list(parts_of(cause or error))


def misplaced_call_error(message: str) -> InvalidState:
    """Return the error for a call that is never allowed at its location in the code, whatever the state of any task."""
    return InvalidState(message, detail={MISPLACED: True})
