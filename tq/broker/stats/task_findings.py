"""Repeats the search for unfinished tasks that need an operator, at a pace that limits its share of the CPU."""

from collections.abc import Iterator
from typing import Final

from tq.statemachine.blockers.workers import Workers
from tq.statemachine.views.task_findings import Findings, scan_findings
from tq.store.txn import ReadTxn

REST_PER_PAGE_MS: Final = 100


class TaskFindings:
    """A cache of the search's result. A search that fits into one page is always repeated.

    Attributes:
        by_queue: The latest result, by queue number.
    """

    def __init__(self) -> None:
        self.by_queue: Findings = {}
        self._due_ms = 0

    def refresh(self, txn: ReadTxn, now_ms: int, log_ms: int, workers: Workers) -> Iterator[None]:
        """Search again if that is due, and yield between pages."""
        if now_ms < self._due_ms:
            return
        findings: Findings = {}
        self._due_ms = now_ms
        for _ in scan_findings(txn, log_ms, findings, workers):
            self._due_ms += REST_PER_PAGE_MS
            yield
        self.by_queue = findings
