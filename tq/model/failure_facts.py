"""What a worker knows about a failed attempt besides its error."""

from __future__ import annotations

from typing import Final, NamedTuple

FEATURE: Final = "failure_facts"
"""The broker feature that allows a FAIL outcome to carry ``FailureFacts``."""
REASON_CHARS_MAX: Final = 1_000
FATAL_REASON: Final = "its handler raised Fatal"
"""The ``no_retry_reason`` for a ``Fatal`` of the application. Stored failures are compared with it."""


class FailureFacts(NamedTuple):
    """The facts from which ``tq explain`` tells why retries do not happen or do not help.

    Attributes:
        no_retry_reason: Why the failure is permanent, or an empty string.
        is_replayed: Whether the error comes from the step history, so that every retry raises it again.
    """

    no_retry_reason: str = ""
    is_replayed: bool = False
