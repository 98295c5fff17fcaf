"""Warns when the replay of a durable task sends a Celery task again."""

from __future__ import annotations

import sys
from functools import cache
from typing import Final

from tq.util.submission_log import get_submission_logger

log: Final = get_submission_logger("tq.contrib.under_celery.replays")


def warn_if_replaying(name: object) -> None:
    """Warn, once for each task name, if a replay has sent the Celery task ``name`` outside a step."""
    if "tq.app.durable.context" not in sys.modules:  # A process that only uses Celery must not load tq's worker.
        return
    from tq.app.durable.context import context_outside_step

    if (context := context_outside_step()) is not None and context.is_rerun:
        _warn_once(str(name))


@cache
def _warn_once(name: str) -> None:
    log.warning(
        "tq: a replay has submitted task %s, which may therefore run twice. Each replay repeats the calls of Celery's "
        "`delay()`, `apply_async()` and `send_task()` outside a step. Make the call inside a step.",
        name,
    )
