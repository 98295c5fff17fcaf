"""Decides whether an attempt was its task's last one, so that the attempt's log line can report a dead task."""

from __future__ import annotations

from collections.abc import Mapping

from tq.durable.context import is_last_attempt
from tq.protocol.outcomes import FailureBody
from tq.worker.attempts.attempt import RunningAttempt, StopReason


def will_retry(attempt: RunningAttempt, failure: FailureBody) -> bool:
    """Return whether the broker retries a task after this failure. It splits a batch that has failed as a whole."""
    return failure.is_shared or not (failure.is_permanent or is_last_attempt(attempt.context))


def describe_death(attempt: RunningAttempt, failure: FailureBody | None = None) -> dict[str, str]:
    """Return the log fields for a failed or stopped attempt that makes its task dead, or no fields."""
    if failure is not None:  # The line about stopping a handler has already reported the consequence of that.
        is_dead = attempt.stop_reason is None and not will_retry(attempt, failure)
    elif attempt.stop_reason is StopReason.TIMEOUT:
        is_dead = len(attempt.items or ()) <= 1 and is_last_attempt(attempt.context)
    else:
        is_dead = attempt.stop_reason is StopReason.DEADLINE
    if not is_dead:
        return {}
    return {"state": "dead", "hint": f"the task is dead and will not be retried. See `tq explain {attempt.context.id}`"}


def is_death(fields: Mapping[str, object]) -> bool:
    """Return whether a log line has the fields of ``describe_death``."""
    return fields.get("state") == "dead"
