"""Decides which errors match a durable task's ``pause_on``. ``worker/durable/error_pause.py`` pauses the task."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from tq.app.definition import BadArguments, BadResult
from tq.app.durable.step_call import StepFailed
from tq.app.options import check_matchers, make_error_check, make_permanence_check
from tq.app.wrong_calls import is_wrong_call
from tq.model.enums import RUN_HEADER
from tq.verdicts import Verdict, parts_of
from tq.worker.context import CURRENT
from tq.worker.durable.error_pause import pause_if_matched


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


def _has_accepted_arguments() -> bool:
    """Return whether the task's own code has decoded or written its arguments. Otherwise the caller is to blame."""
    context = CURRENT.get()
    return RUN_HEADER in context.headers or context.ensure_step_log().size.records > 0
