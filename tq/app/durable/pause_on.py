"""Decides which errors pause a task, by default or by its ``pause_on``. ``worker/durable/error_pause.py`` pauses it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from tq.app.definition import BadArguments, BadResult
from tq.app.durable.step_call import StepFailed
from tq.app.options import check_matchers, make_error_check, make_permanence_check
from tq.model.enums import RUN_HEADER
from tq.model.key_errors import is_key_conflict, is_key_mistake
from tq.verdicts import Verdict, parts_of
from tq.worker.attempts.programming_errors import is_programming_error, is_wrong_call
from tq.worker.context import CURRENT, AttemptContext
from tq.worker.durable.error_pause import pause_at, pause_if_matched


def make_pause_check(pause_on: Any, give_up_on: Any) -> Callable[..., bool] | None:
    """Return a function that pauses the task at a matching error, or None. Raises ``ConfigError``."""
    matchers = check_matchers("pause_on", pause_on) or ()
    if TypeError in matchers:  # Python raises it for a wrong call of a plain function.
        matchers += (is_wrong_call,)
    matches, gives_up = make_error_check("pause_on", matchers), make_permanence_check(None, give_up_on)
    if matches is None:
        return None

    def pauses(error: Exception) -> bool:
        if isinstance(error, BadArguments):
            return _has_accepted_arguments()
        if isinstance(error, (BadResult, StepFailed)):  # A result does not fit its declared type.
            return True
        if any(isinstance(part, Verdict) for part in parts_of(error)):
            return False
        return not (gives_up and gives_up(error)) and matches(error)

    return partial(pause_if_matched, pauses)


def pause_instead_of_failing(context: AttemptContext, error: Exception, give_up_on: Any) -> None:
    """Pause a task with a history if the error that has left its function would undo its work for a wrong reason."""
    step_log, parts = context.ensure_step_log(), parts_of(error)
    if isinstance(error, BadArguments):
        if _has_accepted_arguments():
            pause_at(step_log, context.type, error)
        return
    # A bad result is `Fatal` only because a retry cannot help.
    if any(isinstance(part, Verdict) and not isinstance(part, BadResult) for part in parts):
        return
    has_rejected_key = step_log.is_durable and any(is_key_conflict(part) or is_key_mistake(part) for part in parts)
    is_bug = step_log.size.compensations > 0 and any(
        isinstance(part, BadResult) or is_programming_error(part) for part in parts
    )
    gives_up = make_permanence_check(None, give_up_on)
    if (has_rejected_key or is_bug) and not (gives_up and gives_up(step_log.errors.original_of(error))):
        # An error of a step is already stored, so only a try that retries the step can get past it.
        is_from_step = any(pending.is_step and pending.error in parts for pending in step_log.errors.pending)
        pause_at(step_log, context.type, error, is_bug=is_from_step or not has_rejected_key)


def _has_accepted_arguments() -> bool:
    """Return whether the task's own code has decoded or written its arguments. Otherwise the caller is to blame."""
    context = CURRENT.get()
    return RUN_HEADER in context.headers or context.ensure_step_log().size.records > 0
