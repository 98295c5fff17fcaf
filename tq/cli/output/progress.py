"""Prints the progress of a long copy to standard error."""

from collections.abc import Callable
from typing import Final

from tq.cli.console import print_message
from tq.observability.progress import estimate_progress, format_progress

FIRST_REPORT_S: Final = 2.0
REPORT_INTERVAL_S: Final = 5.0


class ProgressPrinter:
    """Reports one phase of a copy every few seconds. A short phase prints nothing."""

    def __init__(self, label: str, now: Callable[[], float]) -> None:
        self._label = label
        self._now = now
        self._started_at = now()
        self._report_at = self._started_at + FIRST_REPORT_S

    def update(self, done_bytes: int, total_bytes: int) -> None:
        if (now := self._now()) >= self._report_at:
            self._report_at = now + REPORT_INTERVAL_S
            progress = estimate_progress(done_bytes, total_bytes, round((now - self._started_at) * 1000))
            print_message(f"{self._label}: {format_progress(progress)}")
