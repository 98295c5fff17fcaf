"""Finds the unfinished tasks that need an operator, although no counter shows them.

Each scan covers a limited number of rows. The generators yield after about a millisecond of work, and the caller may
apply log entries at each yield.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final
from uuid import UUID

from tq.model.divergence import Cause, without_message
from tq.model.views import ErrorGroupView, FindingsView
from tq.statemachine.durable import pause_record
from tq.statemachine.queues.interning import find_name
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

PAUSES_MAX: Final = 1_000
TASKS_PER_PAGE: Final = 50
REPORTED_PER_QUEUE_MAX: Final = 20

Findings = dict[int, FindingsView]
"""The findings by queue number."""


def scan_findings(txn: ReadTxn, findings: Findings) -> Iterator[None]:
    """Add the findings of each queue that has any to ``findings``."""
    pauses = _ErrorGroups()
    for count, id in enumerate(_list_paused(txn), 1):
        _check_pause(txn, id, pauses)
        if count % TASKS_PER_PAGE == 0:
            yield
    for queue, groups in pauses.largest():
        findings.setdefault(queue, {})["error_pauses"] = groups


class _ErrorGroups:
    """Counts tasks by queue, type, step and error."""

    def __init__(self) -> None:
        self._by_queue: dict[int, dict[tuple[int, str, str], ErrorGroupView]] = {}

    def add(self, txn: ReadTxn, task: t.Task, name: str, error: str, since_ms: int) -> None:
        groups, key, since = self._by_queue.setdefault(task.queue, {}), (task.type, name, error), since_ms / 1000
        if key not in groups:
            type_ = find_name(txn, keys.KIND_TYPE, task.type)
            groups[key] = ErrorGroupView(type=type_, name=name, error=error, count=0, example="", since=since)
        group = groups[key]
        group["count"] += 1
        if since <= group["since"]:
            group["example"], group["since"] = str(UUID(bytes=task.id)), since

    def largest(self) -> Iterator[tuple[int, list[ErrorGroupView]]]:
        """Yield each queue's number with its largest groups."""
        for queue, groups in self._by_queue.items():
            yield queue, sorted(groups.values(), key=lambda group: -group["count"])[:REPORTED_PER_QUEUE_MAX]


def _list_paused(txn: ReadTxn) -> Iterator[bytes]:
    return (key[keys.PAUSE_ID] for key, _ in islice(scan(txn, Table.KEYS, keys.pause()), PAUSES_MAX))


def _check_pause(txn: ReadTxn, id: bytes, groups: _ErrorGroups) -> None:
    pause, raw = pause_record.read(txn, id), txn.get(Table.TASKS, id)
    if pause is not None and raw is not None and (divergence := pause.divergence).cause == Cause.ERROR:
        groups.add(txn, t.unpack(id, raw), divergence.recorded, without_message(divergence.detail), pause.since_ms)
