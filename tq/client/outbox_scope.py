"""Tells the client's deterministic core that a submission is being stored in an outbox."""

from contextvars import ContextVar
from typing import Final

IS_FOR_OUTBOX: Final = ContextVar("tq_is_for_outbox", default=False)
"""Whether no broker will tell the submitter which task already has the submission's idempotency key."""
