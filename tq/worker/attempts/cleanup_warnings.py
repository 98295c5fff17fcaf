"""Warns when a task's cleanup will not happen in the way that its code suggests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tq.model import cleanup_rows
from tq.model.task_spec import Spec
from tq.protocol.grants import GrantRow, StepLogPage
from tq.worker.attempts.state import AttemptState
from tq.worker.attempts.type_warnings import TypeWarnings
from tq.worker.durable.writer import Row
from tq.worker.handlers import Handlers

KEY_RELEASED_EVENT: Final = "task releases its order key before its compensations run"
OLD_CLUSTER_EVENT: Final = "wait_for_cleanup has no effect until all brokers are upgraded"
OLD_HISTORY_EVENT: Final = "wait_for_cleanup has no effect on a task that began without it"
UNDO_AFTER_EVENT: Final = "undo_after has no effect on a task with wait_for_cleanup"
CLEANUP_HINTS: Final = {
    KEY_RELEASED_EVENT: (
        "a compensation can undo the work of a later task with the same `order_key`. Declare the task with "
        "`@app.durable_task(wait_for_cleanup=True)`, or with `wait_for_cleanup=False` to accept that risk"
    ),
    OLD_CLUSTER_EVENT: "the task can finish before its cleanup. `tq cluster-status` shows the outdated nodes",
    OLD_HISTORY_EVENT: (
        "the task can finish before its cleanup. The option applies to new tasks and after continue-as-new"
    ),
    UNDO_AFTER_EVENT: "its compensations start without a delay. Remove `undo_after` from the submission",
}


class CleanupWarnings:
    """Logs each warning once per task type.

    Attributes:
        is_supported: Whether all brokers supported ``wait_for_cleanup`` when the worker last connected.
    """

    def __init__(self, handlers: Handlers, log_event: Callable[[str, dict[str, Any]], None]) -> None:
        self.is_supported = True
        self._handlers = handlers
        self._warn = TypeWarnings(CLEANUP_HINTS, log_event).warn

    def check_grant(self, spec: Spec, grant: GrantRow) -> None:
        """Check a task whose code has ``wait_for_cleanup=True``."""
        rows = StepLogPage.decode(grant.step_log).rows if grant.step_log else []
        if any(row != cleanup_rows.START_ROW for _time_ms, row in rows[:1]):
            self._warn(OLD_HISTORY_EVENT, spec.type, spec.id)
        elif not self.is_supported:
            self._warn(OLD_CLUSTER_EVENT, spec.type, spec.id)
        elif spec.undo_after_ms:
            self._warn(UNDO_AFTER_EVENT, spec.type, spec.id)

    def check_steps(self, context: AttemptState, rows: list[Row]) -> None:
        """Check the new step records of a task that has an order key."""
        handler = self._handlers.get(context.type)
        if handler is not None and handler.wait_for_cleanup is None and any(undo for _row, undo, _progress in rows):
            self._warn(KEY_RELEASED_EVENT, context.type, context.id_bytes)
