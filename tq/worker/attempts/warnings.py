"""Warns, once for each task type, when a task will not behave in the way that its code suggests."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from tq.attempt.charges import charges_of
from tq.model import cleanup_rows
from tq.model.declared_options import WORKER_KEYS, DeclaredOptions
from tq.model.enums import CRON_HEADER, RUN_HEADER
from tq.model.manifest import Manifest
from tq.model.named_limits import LimitKind
from tq.model.task_spec import UNIQUE_RUNNING, Spec
from tq.protocol import messages as m
from tq.protocol.grants import GrantRow, StepLogPage
from tq.worker.attempts.attempt import RunningAttempt


class TypeWarnings:
    """Logs each event once per task type, with its hint."""

    def __init__(self, hints: Mapping[str, str], log_event: Callable[[str, dict[str, Any]], None]) -> None:
        self._hints = hints
        self._log_event = log_event
        self._warned: set[tuple[str, str]] = set()

    def warn(self, event: str, type_: str, id: bytes, **fields: Any) -> None:
        if (event, type_) not in self._warned:
            self._warned.add((event, type_))
            self._log_event(event, {"type": type_, "id": id.hex(), **fields, "hint": self._hints[event]})


# ---- cleanup -----------------------------------------------------------------------------------------

OLD_HISTORY_EVENT: Final = "task began without wait_for_cleanup, so it releases its keys before its compensations run"
UNDO_AFTER_EVENT: Final = "undo_after has no effect on a task with wait_for_cleanup"
CLEANUP_HINTS: Final = {
    OLD_HISTORY_EVENT: (
        "if the task fails, its compensations can undo the work of the next task with its key. "
        "New tasks wait for their cleanup, as does this one after continue-as-new"
    ),
    UNDO_AFTER_EVENT: "its compensations start without a delay. Remove `undo_after` from the submission",
}


class CleanupWarnings:
    """Logs each warning once per task type."""

    def __init__(self, log_event: Callable[[str, dict[str, Any]], None]) -> None:
        self._warn = TypeWarnings(CLEANUP_HINTS, log_event).warn

    def check_grant(self, spec: Spec, grant: GrantRow) -> None:
        """Check a task whose code has ``wait_for_cleanup=True``."""
        rows = StepLogPage.decode(grant.step_log).rows if grant.step_log else []
        if any(row != cleanup_rows.START_ROW for _time_ms, row in rows[:1]):
            if spec.order_key or spec.unique:  # After an upgrade, every older durable task would cause a warning.
                self._warn(OLD_HISTORY_EVENT, spec.type, spec.id)
        elif spec.undo_after_ms:
            self._warn(UNDO_AFTER_EVENT, spec.type, spec.id)


# ---- concurrent runs ---------------------------------------------------------------------------------

QUEUE_CHECKS_MAX: Final = 1_000
OVERRUN_MS: Final = 1_000  # A handler that can be interrupted normally stops within this time.
OVERRUN_EVENT: Final = "handler is still running after its timeout or deadline, and keeps its keys and limits"
OVERLAP_EVENT: Final = "handler is still running after its timeout or deadline, and other tasks can overlap it"
EXTRA_RUN_HINTS: Final = {
    OVERLAP_EVENT: (
        "its keys, limits and schedule are free, because the cluster still uses the previous release's log format. "
        "Give each blocking call a timeout that is shorter than the task's, or end the downgrade window"
    ),
    OVERRUN_EVENT: (
        "the next tasks with those keys, limits or schedules wait until it ends. "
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
        self._keeps_keys: bool | None = None  # Whether the cluster keeps an overrun's keys. None until a heartbeat.
        self._unreported: dict[str, tuple[bytes, list[str]]] = {}  # An overrun's ID and exclusions, by task type.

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
            self._report(context.type, attempt.id, exclusions)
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
                self._report(type_, id, [f"queue {queue}"])

    def on_heartbeat_reply(self, reply: m.HeartbeatReply) -> None:
        """Note whether the cluster keeps the keys of overruns, and report those from before the first reply."""
        self._keeps_keys = reply.blocking is not None
        while self._unreported:
            type_, (id, exclusions) = self._unreported.popitem()
            self._report(type_, id, exclusions)

    def _report(self, type_: str, id: bytes, exclusions: list[str]) -> None:
        if self._keeps_keys is None:
            self._unreported.setdefault(type_, (id, exclusions))
        elif self._keeps_keys:
            self._warn(OVERRUN_EVENT, type_, id, holds=exclusions)
        else:
            self._warn(OVERLAP_EVENT, type_, id, despite=exclusions)


# ---- missing options ---------------------------------------------------------------------------------

MISSING_OPTIONS_EVENT: Final = "task lacks options that its code declares"


class MissingOptions:
    """Warns once per task type, and finds the keys that the worker can add.

    Attributes:
        by_type: The options of the types that declare any.
    """

    def __init__(self, manifest: Manifest, log_event: Callable[[str, dict[str, Any]], None]) -> None:
        declared = [DeclaredOptions(task.options, task.computed) for task in manifest.tasks if task.options is not None]
        self.by_type = {options.spec.type: options for options in declared if options.changed}
        self._log_event = log_event
        self._warned: set[str] = set()

    def check(self, spec: Spec) -> list[str]:
        """Return the keys that the worker must compute for a task, and warn about other missing options."""
        options = self.by_type[spec.type]
        missing = options.find_missing(spec)
        if not missing:
            return missing
        keys = [name for name in missing if name in WORKER_KEYS and name in options.computed]
        names = [name for name in missing if name not in keys]
        # An update to the default priority leaves no trace, so a missing priority alone is no sign of a mistake.
        if names and names != ["priority"] and spec.type not in self._warned:
            self._warned.add(spec.type)
            hint = "unless that is intended, pass them when you submit the task"
            if RUN_HEADER in dict(spec.headers):
                hint += ". A running loop can change some with `options(...).continue_as_new(...)`"
            self._log_event(
                MISSING_OPTIONS_EVENT, {"type": spec.type, "id": spec.id.hex(), "options": names, "hint": hint}
            )
        return keys
