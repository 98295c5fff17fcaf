"""Warns when a handler runs concurrently or repeatedly, although its task's options suggest that it cannot."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tq.model.enums import CRON_HEADER
from tq.model.manifest import Manifest
from tq.model.named_limits import LimitKind
from tq.model.task_spec import UNIQUE_RUNNING
from tq.protocol.outcomes import FailureBody
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.attempts.charges import charges_of
from tq.worker.attempts.type_warnings import TypeWarnings

OVERRUN_MS: Final = 1_000  # A handler that can be interrupted normally stops within this time.
OVERRUN_EVENT: Final = "handler is still running after its timeout or deadline, so the next task can overlap it"
BATCH_REPEATED_EVENT: Final = "batch raised an error, and its items will run again in smaller batches"
EXTRA_RUN_HINTS: Final = {
    OVERRUN_EVENT: (
        "keys, concurrency limits and schedules do not wait for such a handler. "
        "Give each blocking call a timeout that is shorter than the task's"
    ),
    BATCH_REPEATED_EVENT: (
        "tq splits a failed batch to find the bad item, even with `give_up_on` or a single attempt. "
        "Return the exception as that item's result instead of raising it"
    ),
}
_EXCLUSIVE_OPTIONS: Final = ("order_key", "concurrency_key")


class ExtraRunWarnings:
    """Logs each warning once per task type."""

    def __init__(self, manifest: Manifest, log_event: Callable[[str, dict[str, Any]], None]) -> None:
        self._concurrency_limits = {limit.name for limit in manifest.limits if limit.kind == LimitKind.CONCURRENCY}
        self._warn = TypeWarnings(EXTRA_RUN_HINTS, log_event).warn

    def list_exclusions(self, attempt: RunningAttempt) -> list[str]:
        """Return the keys, limits and schedules that keep other tasks from running alongside an attempt."""
        specs = [item.spec for item in attempt.items or [attempt] if item.spec is not None]
        names = [option for option in _EXCLUSIVE_OPTIONS if any(getattr(spec, option) for spec in specs)]
        if any(spec.unique and spec.unique[1] == UNIQUE_RUNNING and spec.unique_ms is None for spec in specs):
            names.append("unique")
        if attempt.context.charges is not None:
            slots = charges_of(attempt.context).limit_names() & self._concurrency_limits
            names += [f"limit {name}" for name in sorted(slots)]
        if schedule := attempt.context.headers.get(CRON_HEADER):
            names.append(f"schedule {schedule}")
        return names

    def on_overrun(self, attempt: RunningAttempt) -> None:
        """Report a handler with exclusions that is still running ``OVERRUN_MS`` after its timeout or deadline."""
        self._warn(OVERRUN_EVENT, attempt.context.type, attempt.id, despite=self.list_exclusions(attempt))

    def check_failure(self, attempt: RunningAttempt, failure: FailureBody) -> None:
        """Report an item that runs again only because its whole batch has failed."""
        # `Fatal` alone gets no warning, because it is how a handler asks for a split when it cannot find the bad item.
        has_given_up = failure.is_permanent and attempt.handler.give_up_on is not None
        if failure.is_shared and (has_given_up or attempt.context.max_attempts == 1):
            self._warn(BATCH_REPEATED_EVENT, attempt.context.type, attempt.id)
