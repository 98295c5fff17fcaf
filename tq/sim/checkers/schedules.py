"""What schedules promise, judged by the log: each time of a schedule has one task, in order, and none is left out.

For schedules that go every so many milliseconds, and whose runs may overlap.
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
    """
    Attributes:
        last_ms: by name, for which time it ran last.
        runs: how many there were.
    """

    def __init__(self, period_ms: int, ran: Callable[[bytes], None]) -> None:
        """ran: is told of each task."""
        self.last_ms: dict[str, int] = {}
        self.runs = 0
        self._period_ms = period_ms
        self._on_task = ran
        self._index = 0

    def watch(self, broker: Broker) -> None:
        """Look at all that ``broker`` applies, each entry once, whoever applies it first."""
        apply: Callable[[ApplyResult], None] = broker.replica.events.on_applied

        def look(applied: ApplyResult) -> None:
            self.check_entry(applied, lambda id: broker.replica.applier.txn.get(Table.SPECS, id) or b"")
            apply(applied)

        broker.replica.events.on_applied = look  # type: ignore[method-assign]

    def check_entry(self, applied: ApplyResult, raw_of: Callable[[bytes], bytes]) -> None:
        if applied.index <= self._index:
            return
        self._index = applied.index
        for kind, id, *_ in applied.events:
            if kind == EventKind.CREATED and _MARK in (raw := raw_of(id)):
                headers = dict(parse(raw).headers)
                if RUN_AGAIN_HEADER in headers:
                    continue  # somebody has asked for that
                self._check_run(headers[CRON_HEADER], int(headers[CRON_TIME_HEADER]), applied)
                self._on_task(id)

    def _check_run(self, name: str, time_ms: int, applied: ApplyResult) -> None:
        last_ms = self.last_ms.get(name)
        where = f"entry {applied.index}: schedule {name!r} runs for {time_ms}"
        if time_ms > applied.time_ms:
            raise InvariantViolation(f"{where}, at {applied.time_ms}")
        if last_ms is not None and time_ms != last_ms + self._period_ms:
            raise InvariantViolation(f"{where}, and ran for {last_ms} before: each {self._period_ms} ms there is one")
        self.last_ms[name] = time_ms
        self.runs += 1
