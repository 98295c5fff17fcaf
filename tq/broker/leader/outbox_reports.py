"""The latest report about each outbox. Only the leader's memory holds them, because relays repeat them."""

from typing import Final

from tq.model.status import OutboxReport
from tq.protocol import messages as m
from tq.system import Clock

KEEP_MS: Final = 15 * 60_000
OUTBOXES_MAX: Final = 100


class OutboxReports:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._reports: dict[str, tuple[int, m.ReportOutbox]] = {}  # With the time of arrival, oldest first.

    def record(self, report: m.ReportOutbox) -> None:
        self._reports.pop(report.database, None)
        if report.waiting or report.rejected:
            self._reports[report.database] = self._clock.monotonic_ms(), report
            if len(self._reports) > OUTBOXES_MAX:
                del self._reports[next(iter(self._reports))]

    def list_recent(self) -> list[OutboxReport]:
        """Return the reports about outboxes that have rows."""
        now_ms = self._clock.monotonic_ms()
        return [
            {
                "database": report.database,
                "waiting": report.waiting,
                "oldest_ms": report.oldest_ms,
                "rejected": report.rejected,
                "is_foreign": report.is_foreign,
                "age_ms": now_ms - arrived_ms,
            }
            for arrived_ms, report in self._reports.values()
            if now_ms - arrived_ms < KEEP_MS
        ]
