"""Warns if a durable task waits for a prepared call that it has already submitted, which submits the call again.

The task probably means to keep waiting for the first submission, but it may also want a second one. There is no warning
once awaiting the call has returned its outcome, because a loop that polls or retries must submit it again.
"""

from __future__ import annotations

from typing import Final

from tq.app.durable.context import unrecorded
from tq.app.durable.interfaces import AnyWorkflow
from tq.app.workflows.nodes import TaskNode
from tq.util.warn_once import OnceLogger
from tq.worker.context import AttemptContext

_DEDUPLICATING_OPTIONS: Final = ("id", "idempotency_key", "unique")  # A promise with a key has an `id`.
_log: Final = OnceLogger()


def track_submission(context: AttemptContext, workflow: AnyWorkflow, *, is_awaited: bool) -> None:
    """Note that the running task submits this workflow object, and warn if a wait repeats an earlier submission."""
    step_log = context.ensure_step_log()
    # The function can be called again with the same fence after these checks, and the workflow may be a global.
    if step_log.is_dry_run or step_log.sequencer.is_verifying_code:
        return
    run = (context.id_bytes, context.fence)
    if is_awaited and workflow._outstanding_in == run and not _is_deduplicated(workflow):
        with unrecorded(context.id_bytes):
            _log.warn(
                (context.type, workflow.name),
                "tq: durable task %s waits for a prepared call of %s that it has already submitted, so the wait "
                "submits it again. To keep waiting for the same task or promise, call `submit()` or `asubmit()` once, "
                "and wait for the returned handle. If you want another one, call `.task(...)` again.",
                context.type,
                workflow.name,
            )
    workflow._outstanding_in = run


def _is_deduplicated(workflow: AnyWorkflow) -> bool:
    tasks = (node.task for node in workflow.nodes if isinstance(node, TaskNode))
    return all(any(task.chosen.get(option) for option in _DEDUPLICATING_OPTIONS) for task in tasks)
