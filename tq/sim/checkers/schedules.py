"""Checks that a schedule creates exactly one task for each scheduled time, in order.

The schedule must have a fixed interval, allow overlapping runs, and use the default grace period. It may skip the runs
that are later than that period, as happens when log time jumps ahead.
"""

from collections.abc import Callable

from tq import limits
from tq.broker.broker import Broker
from tq.model.enums import CRON_HEADER, CRON_TIME_HEADER, RUN_AGAIN_HEADER, EventKind
from tq.model.task_spec import parse
from tq.sim.checkers.effects import on_each_entry
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.results import ApplyResult
from tq.store.tables import Table

_MARK = CRON_TIME_HEADER.encode()


class ScheduleChecker:
    """A checker for the tasks that one schedule creates.

    Attributes:
        runs: The total number of runs.
    """

    def __init__(self, name: str, period_ms: int, on_task: Callable[[bytes], None]) -> None:
        """Create a checker that calls ``on_task`` with the ID of each task that the schedule ``name`` creates."""
        self.runs = 0
        self._name = name
        self._period_ms = period_ms
        self._last_ms: int | None = None  # The scheduled time of the latest run
        self._on_task = on_task
        self._last_checked_index = 0

    def watch(self, broker: Broker) -> None:
        """Check the entries that ``broker`` applies. Each entry is checked once, on the first node that applies it."""
        on_each_entry(
            broker,
            lambda applied: self.check_entry(
                applied, lambda id: broker.replica.applier.txn.get(Table.SPECS, id) or b""
            ),
        )

    def check_entry(self, applied: ApplyResult, get_raw_spec: Callable[[bytes], bytes]) -> None:
        """Check one entry's events, unless the entry was already checked. Raises ``InvariantViolation``."""
        if applied.index <= self._last_checked_index:
            return
        self._last_checked_index = applied.index
        for kind, id, *_ in applied.events:
            # `_MARK` is the name of the header with a run's scheduled time, so only tasks from a schedule contain it.
            if kind == EventKind.CREATED and _MARK in (raw := get_raw_spec(id)):
                headers = dict(parse(raw).headers)
                # A manual rerun copies the schedule's headers.
                if headers[CRON_HEADER] == self._name and RUN_AGAIN_HEADER not in headers:
                    self._check_run(int(headers[CRON_TIME_HEADER]), applied)
                    self._on_task(id)

    def _check_run(self, time_ms: int, applied: ApplyResult) -> None:
        """Check that the run for ``time_ms`` is not early, and that only missed runs were skipped before it."""
        last_ms, preceding_ms = self._last_ms, time_ms - self._period_ms
        location = f"entry {applied.index}: schedule {self._name!r} ran for time {time_ms}"
        if time_ms > applied.time_ms:
            raise InvariantViolation(f"{location}, but the log time is only {applied.time_ms}")
        is_after_missed_runs = (
            last_ms is not None
            and last_ms < preceding_ms < applied.time_ms - limits.CRON_GRACE_MS_DEFAULT
            and (time_ms - last_ms) % self._period_ms == 0
        )
        if last_ms not in (None, preceding_ms) and not is_after_missed_runs:
            raise InvariantViolation(
                f"{location}, but its previous run was for {last_ms} and its interval is {self._period_ms} ms"
            )
        self._last_ms = time_ms
        self.runs += 1
