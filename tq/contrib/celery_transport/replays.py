"""Keeps the replays of a durable task from sending a Celery task again."""

import sys
from functools import cache
from typing import Final

from tq.util.submission_log import get_submission_logger
lazy from tq.durable.context import context_outside_step
lazy from tq.durable.operations.wrong_calls import refuse

log: Final = get_submission_logger("tq.contrib.under_celery.replays")


def check_replays(name: object) -> None:
    """Pause a durable task that is about to send the Celery task ``name`` outside a step.

    Other replays may already depend on such a call. They get one warning for each task name.
    """
    if "tq.durable.context" not in sys.modules:  # A process that only uses Celery must not load tq's worker.
        return

    if (context := context_outside_step()) is None or (step_log := context.step_log) is None:
        return
    if step_log.is_durable and step_log.history.is_strict:
        message = f"Celery task {name} is sent outside a step, so every replay would send it again. Send it in a step."
        refuse(context, str(name), message)
    if step_log.is_replaying_outcomes:
        _warn_once(str(name))


@cache
def _warn_once(name: str) -> None:
    log.warning(
        "tq: a replay has submitted task %s, which may therefore run twice. Each replay repeats the calls of Celery's "
        "`delay()`, `apply_async()` and `send_task()` outside a step. Make the call inside a step.",
        name,
    )
