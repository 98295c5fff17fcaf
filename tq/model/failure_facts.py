"""What a worker knows about a failed attempt besides its error.

Workers of all versions report these facts as marked lines in the traceback, where users also read them. The markers are
therefore part of the protocol, and must never change.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tq.errors import NOT_AGAIN

REPLAYED_ERROR: Final = "This error is recorded as the outcome of "
"""Starts the note on an error that was replayed from the step history."""


class FailureFacts(NamedTuple):
    """The facts from which ``tq explain`` tells why retries do not happen or do not help.

    Attributes:
        no_retry_reason: Why the failure is permanent, or an empty string.
        is_replayed: Whether the error comes from the step history, so that every retry raises it again.
    """

    no_retry_reason: str = ""
    is_replayed: bool = False

    @classmethod
    def decode(cls, traceback: str) -> FailureFacts:
        last_line = traceback.rstrip().rpartition("\n")[2]
        reason = last_line.removeprefix(NOT_AGAIN) if last_line.startswith(NOT_AGAIN) else ""
        return cls(reason, REPLAYED_ERROR in traceback)
