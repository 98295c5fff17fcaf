"""Warns about steps and waits that a task calls too late for them to run."""

from __future__ import annotations

from typing import Final

from tq.worker.context import AttemptContext
from tq.worker.durable.mistakes import warn

SKIPPED_NAMES_MAX: Final = 100


def check_not_dropped(context: AttemptContext, name: str) -> None:
    """Warn if the step or wait ``name`` is reached after the task function has already returned.

    That happens in a coroutine or thread (a "branch") that the function started but did not wait for. Its remaining
    work will never be done.
    """
    waits = None if context.step_log is None else context.step_log.waits
    # This flag is set when the task function returns. It is cleared here, so that each run warns only once.
    if waits is not None and waits.reports_dropped_branch:
        waits.reports_dropped_branch = False
        hint = "await the branch before the task function returns, or cancel it if it is no longer needed."
        warn(context, "task function returned before one of its branches, which was dropped", step=name, hint=hint)


def check_not_skipped(context: AttemptContext, name: str) -> None:
    """Warn if an attempt that was told to stop calls the step or submission ``name``, as a ``finally`` block does.

    A task that is suspended, is paused or has lost its lease makes the call again when it resumes.
    """
    log = context.step_log
    if not context.cancelled or context.lost or log is None or log.is_stopping or log.is_dry_run:
        return
    if name not in log.skipped_names and len(log.skipped_names) < SKIPPED_NAMES_MAX:
        log.skipped_names.add(name)
        hint = (
            "no step starts after a cancellation, deadline, timeout or forced shutdown, even in `finally`, unless the "
            "task is retried. If this step cleans up, declare it as a compensation with `@step(undo=...)`."
        )
        warn(context, "step was skipped, because its task is being stopped", step=name, hint=hint)
