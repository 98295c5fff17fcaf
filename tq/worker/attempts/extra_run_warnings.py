"""Warns when a handler runs concurrently, although its task's options suggest that it cannot."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tq.attempt.charges import charges_of
from tq.model.enums import CRON_HEADER
from tq.model.manifest import Manifest
from tq.model.named_limits import LimitKind
from tq.model.task_spec import UNIQUE_RUNNING
from tq.protocol import messages as m
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.attempts.type_warnings import TypeWarnings

QUEUE_CHECKS_MAX: Final = 1_000
OVERRUN_MS: Final = 1_000  # A handler that can be interrupted normally stops within this time.
OVERRUN_EVENT: Final = "handler is still running after its timeout or deadline, so the next task can overlap it"
EXTRA_RUN_HINTS: Final = {
    OVERRUN_EVENT: (
        "keys, concurrency limits and schedules do not wait for such a handler. "
        "Give each blocking call a timeout that is shorter than the task's"
    ),
}
_EXCLUSIVE_OPTIONS: Final = ("order_key", "concurrency_key")


class ExtraRunWarnings:
    """Logs each warning once per task type."""

    def __init__(self, manifest: Manifest, log_event: Callable[[str, dict[str, Any]], None]) -> None:
        self._concurrency_limits = {limit.name for limit in manifest.limits if limit.kind == LimitKind.CONCURRENCY}
        # A worker's API key may not read schedules, so one that was created at run time counts as exclusive.
        self._overlapping_schedules = {name for name, plan in manifest.schedules if plan.get("overlap") == "allow"}
        self._warn = TypeWarnings(EXTRA_RUN_HINTS, log_event).warn
        # Only the broker has a queue's settings. These are the overruns that wait for them, as `(type, queue) -> ID`.
        self._unchecked: dict[tuple[str, str], bytes] = {}
        self._checked: set[tuple[str, str]] = set()  # Each costs one request, which a key's rate limit counts.
        self.needs_queues = False  # Whether the worker should request the queues' settings.

    def _list_exclusions(self, attempt: RunningAttempt) -> list[str]:
        """Return the keys, limits and schedules that keep other tasks from running alongside an attempt."""
        specs = [item.spec for item in attempt.items or [attempt] if item.spec is not None]
        names = [option for option in _EXCLUSIVE_OPTIONS if any(getattr(spec, option) for spec in specs)]
        if any(spec.unique and spec.unique[1] == UNIQUE_RUNNING and spec.unique_ms is None for spec in specs):
            names.append("unique")
        if attempt.context.charges is not None:
            slots = charges_of(attempt.context).limit_names() & self._concurrency_limits
            names += [f"limit {name}" for name in sorted(slots)]
        if (schedule := attempt.context.headers.get(CRON_HEADER)) and schedule not in self._overlapping_schedules:
            names.append(f"schedule {schedule}")
        return names

    def on_overrun(self, attempt: RunningAttempt) -> None:
        """Report a handler that is still running ``OVERRUN_MS`` after its timeout or deadline, if it has exclusions."""
        context = attempt.context
        if exclusions := self._list_exclusions(attempt):
            self._warn(OVERRUN_EVENT, context.type, attempt.id, despite=exclusions)
        elif (key := (context.type, context.queue)) not in self._checked and len(self._checked) < QUEUE_CHECKS_MAX:
            self._checked.add(key)
            self._unchecked[key] = attempt.id
            self.needs_queues = True

    def create_request(self, rid: int) -> m.Queues:
        self.needs_queues = False
        return m.Queues(rid)

    def on_queues(self, reply: m.QueuesReply) -> None:
        """Report the overruns whose only exclusion is the concurrency limit of their queue."""
        unchecked, self._unchecked = self._unchecked, {}
        limited = {
            queue["name"] for queue in reply.queues if unchecked and queue.get("settings", {}).get("concurrency")
        }
        for (type_, queue), id in unchecked.items():
            if queue in limited:
                self._warn(OVERRUN_EVENT, type_, id, despite=[f"queue {queue}"])
