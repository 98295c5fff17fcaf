"""Lets a retry replace a step's stored result that the code after the step has rejected.

An example is a language model's invalid response. The step succeeded, so every retry would replay the response and fail
in the same way. The rejection is therefore treated like an error of the step. If it fails the attempt, the next attempt
runs the step again. If the function handles it and continues, the result stays.
"""

from __future__ import annotations

from tq.worker.durable.branches import current_branch
from tq.worker.durable.step_log import StepLog


def reject_result(step_log: StepLog, key: bytes, name: str, error: Exception, *, can_replace: bool) -> None:
    """Note that the caller is raising ``error`` because of the result of the step with this key and name.

    Pass ``can_replace=False`` if other operations have used the result, because replacing it would repeat their work.
    The task's failure then explains that retries replay the error.
    """
    errors = step_log.errors
    with step_log.writer.lock:
        if any(pending.error in (error, error.__cause__) for pending in errors.pending):
            return  # An operation has raised the error itself, and the next attempt retries that operation.
        if not can_replace:
            errors.add_final(error, name)
            return
        errors.add_pending(key, name, error, current_branch())
        errors.rejected_results[key] = name
        errors.unhandled_keys[key] = None
