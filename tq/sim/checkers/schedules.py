"""Checks that a schedule creates exactly one task for each scheduled time, in order.

The checker supports schedules that have a fixed interval and allow overlapping runs.
"""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.broker import Broker
from tq.model.enums import CRON_HEADER, CRON_TIME_HEADER, RUN_AGAIN_HEADER, EventKind
from tq.model.task_spec import parse
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.results import ApplyResult
from tq.store.tables import Table

_MARK = CRON_TIME_HEADER.encode()


class ScheduleChecker:
    """A checker for the tasks that schedules create.

    Attributes:
        last_ms: The scheduled time of each schedule's latest run, by schedule name.
        runs: The total number of runs.
    """

    def __init__(self, period_ms: int, on_task: Callable[[bytes], None]) -> None:
        """Create a checker that calls ``on_task`` with the ID of each task that a schedule creates."""
        self.last_ms: dict[str, int] = {}  # The scheduled time of each schedule's latest run, by name.
        self.runs = 0  # The total number of runs.
        self._period_ms = period_ms  # The interval that every schedule has.
        self._on_task = on_task
        self._last_checked_index = 0

    def watch(self, broker: Broker) -> None:
        """Check the entries that ``broker`` applies. Each entry is checked once, on the first node that applies it."""
        original_callback: Callable[[ApplyResult], None] = broker.replica.events.on_applied

        def on_applied(applied: ApplyResult) -> None:
            self.check_entry(applied, lambda id: broker.replica.applier.txn.get(Table.SPECS, id) or b"")
            original_callback(applied)

        broker.replica.events.on_applied = on_applied  # type: ignore[method-assign]

    def check_entry(self, applied: ApplyResult, get_raw_spec: Callable[[bytes], bytes]) -> None:
        """Check one entry's events, unless the entry was already checked. Raises ``InvariantViolation``."""
        if applied.index <= self._last_checked_index:
            return
        self._last_checked_index = applied.index
        for kind, id, *_ in applied.events:
            # `_MARK` is the name of the header with a run's scheduled time, so only tasks from a schedule contain it.
            if kind == EventKind.CREATED and _MARK in (raw := get_raw_spec(id)):
                headers = dict(parse(raw).headers)
                if RUN_AGAIN_HEADER in headers:
                    continue  # A manual rerun copies the schedule's headers.
                self._check_run(headers[CRON_HEADER], int(headers[CRON_TIME_HEADER]), applied)
                self._on_task(id)

    def _check_run(self, name: str, time_ms: int, applied: ApplyResult) -> None:
        """Check that a schedule's run for ``time_ms`` is not early, and comes exactly one interval after its previous
        run.
        """
        last_ms = self.last_ms.get(name)
        location = f"entry {applied.index}: schedule {name!r} ran for time {time_ms}"
        if time_ms > applied.time_ms:
            raise InvariantViolation(f"{location}, but the log time is only {applied.time_ms}")
        if last_ms is not None and time_ms != last_ms + self._period_ms:
            raise InvariantViolation(
                f"{location}, but its previous run was for {last_ms} and its interval is {self._period_ms} ms"
            )
        self.last_ms[name] = time_ms
        self.runs += 1
