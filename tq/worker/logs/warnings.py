"""The warnings that a worker or its child process logs about an attempt or the runtime."""

from tq.attempt.logger import get_log
from tq.attempt.outcomes import NeedsUpgrade
from tq.runtime.capability import Capability
from tq.worker.context import AttemptContext
from tq.worker.logs.lines import task_fields

STEP_NAMES_MAX = 10


def warn_needs_upgrade(context: AttemptContext, error: NeedsUpgrade) -> None:
    """Warn that a task was postponed because it needs a newer version of tq. ``error`` tells what to upgrade."""
    get_log().warning("task postponed until tq is upgraded", **task_fields(context), reason=str(error))


def warn_unused_steps(context: AttemptContext) -> None:
    """Warn if a task completed without using some of its stored step results. Those steps may have run more than once.

    A task that returns a workflow gets one more run after that workflow has ended. That run does not call the task
    function, so it uses no steps and is not checked. ``context.codec`` is None in such a run.
    """
    names = context.step_log.unused_step_names if context.step_log is not None and context.codec is not None else []
    if names:
        get_log().warning(
            "task completed without replaying some stored steps",
            **task_fields(context),
            steps=names[:STEP_NAMES_MAX],
            hint="either the task's code changed, or these steps get different arguments on each run",
        )


def warn_missing_capability(capability: Capability, reason: str) -> None:
    """Warn that a private interface of Python or of a library has changed, so that tq uses a fallback."""
    get_log().warning(
        "runtime capability is missing",
        cannot=capability.purpose,
        reason=reason,
        fallback=capability.fallback,
        hint="upgrade tq, or use the versions of Python, trio and anyio that were current when it was released.",
    )
