"""Recognizes programming errors, which hours of retries would only hide."""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.attempt.outcomes import MiddlewareFailed
from tq.errors import InvalidRequest, InvalidState, NotInHandler
from tq.model.enums import FAIL
from tq.model.reports import FailureFacts
from tq.protocol.outcomes import AttemptOutcome, FailureBody
from tq.verdicts import Verdict, deciding, parts_of

MISPLACED: Final = "misplaced"
"""The entry in the ``detail`` of an ``InvalidState`` for a call that is never allowed at its location in the code."""


def is_programming_error(error: BaseException) -> bool:
    return isinstance(error, (NameError, ImportError, AttributeError, TypeError)) or is_wrong_call(error)


def is_wrong_call(error: BaseException) -> bool:
    """Return whether tq has rejected a call because of its arguments or its location in the code."""
    if isinstance(error, InvalidState):
        return MISPLACED in error.detail
    return isinstance(error, (InvalidRequest, NotInHandler))


def end_at_programming_error(outcome: AttemptOutcome, error: BaseException) -> AttemptOutcome:
    """Make the failure for ``error`` final if it is a programming error. A retry after a fix continues the task."""
    if outcome.kind != FAIL or isinstance(deciding(error), Verdict):
        return outcome
    cause = error.__cause__ if isinstance(error, MiddlewareFailed) else None
    bug = next(filter(is_programming_error, parts_of(cause or error)), None)
    failure = FailureBody.decode(outcome.body)
    if bug is None or failure.is_permanent:
        return outcome
    name = type(bug).__name__[: limits.NAME_CHARS_MAX]
    facts = FailureFacts(f"{name} is a programming error, which gets {limits.ATTEMPTS_SHORT} attempts by default")
    return AttemptOutcome(FAIL, failure._replace(is_permanent=True, is_unmet=False, facts=facts).encode())


def misplaced_call_error(message: str) -> InvalidState:
    """Return the error for a call that is never allowed at its location in the code, whatever the state of any task."""
    return InvalidState(message, detail={MISPLACED: True})
