"""Finds the unfinished tasks that need an operator, although no counter shows them.

Each scan covers a limited number of rows. The generators yield after about a millisecond of work, and the caller may
apply log entries at each yield.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Final
from uuid import UUID

from tq import limits
from tq.model.divergence import Cause, without_message
from tq.model.views import ErrorGroupView, FindingsView, RetryingKeysView, SharedKeyView
from tq.statemachine.commands import Timer
from tq.statemachine.durable import pause_record
from tq.statemachine.queues.interning import find_name
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.key_holders import scan_shared_keys
from tq.statemachine.views.failing_step import find_failing_step
from tq.statemachine.views.retrying_keys import scan_retrying_keys
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

TASKS_MAX: Final = 1_000  # Of each kind: paused, running, and suspended with the earliest timers.
TASKS_PER_PAGE: Final = 50
KEYS_PER_PAGE: Final = 2_000
RECORDS_CHECKED_MAX: Final = 8  # A step that keeps failing has one of its task's latest records.
BYTES_CHECKED_MAX: Final = 64 * limits.KIB
TRIES_MIN: Final = 2
REPORTED_PER_QUEUE_MAX: Final = 20

Findings = dict[int, FindingsView]
"""The findings by queue number."""


def scan_findings(txn: ReadTxn, now_ms: int, findings: Findings) -> Iterator[None]:
    """Add the findings of each queue that has any to ``findings``. ``now_ms`` is the log time."""
    pauses, steps = _ErrorGroups(), _ErrorGroups()
    # A paused task also has a timer or a lease, and a task can change its state between two pages.
    for count, id in enumerate(dict.fromkeys(_iter_candidates(txn)), 1):
        _check_task(txn, id, pauses, steps)
        if count % TASKS_PER_PAGE == 0:
            yield
    for queue, groups in pauses.largest():
        findings.setdefault(queue, {})["error_pauses"] = groups
    for queue, groups in steps.largest():
        findings.setdefault(queue, {})["failing_steps"] = groups
    for count, pair in enumerate(scan_shared_keys(txn), 1):
        if pair is not None:
            _older, newer = pair
            _add_shared_key(txn, newer, findings.setdefault(newer.queue, {}).setdefault("shared_keys", []))
        if count % KEYS_PER_PAGE == 0:
            yield
    retrying: dict[int, RetryingKeysView] = {}
    yield from scan_retrying_keys(txn, now_ms, retrying)
    for queue, view in retrying.items():
        findings.setdefault(queue, {})["retrying_keys"] = view


class _ErrorGroups:
    """Counts tasks by queue, type, step and error."""

    def __init__(self) -> None:
        self._by_queue: dict[int, dict[tuple[int, str, str], ErrorGroupView]] = {}

    def add(self, txn: ReadTxn, task: t.Task, name: str, error: str, tries: int, since_ms: int | None = None) -> None:
        groups, key = self._by_queue.setdefault(task.queue, {}), (task.type, name, error)
        if key not in groups:
            type_ = find_name(txn, keys.KIND_TYPE, task.type)
            groups[key] = ErrorGroupView(type=type_, name=name, error=error, count=0, example="", tries=0, since=None)
        group = groups[key]
        group["count"] += 1
        if tries > group["tries"]:
            group["example"], group["tries"] = str(UUID(bytes=task.id)), tries
        if since_ms is not None:
            group["since"] = min(since_ms / 1000, group["since"] or since_ms / 1000)

    def largest(self) -> Iterator[tuple[int, list[ErrorGroupView]]]:
        """Yield each queue's number with its largest groups."""
        for queue, groups in self._by_queue.items():
            yield queue, sorted(groups.values(), key=lambda group: -group["count"])[:REPORTED_PER_QUEUE_MAX]


def _iter_candidates(txn: ReadTxn) -> Iterator[bytes]:
    paused = (key[keys.PAUSE_ID] for key, _ in scan(txn, Table.KEYS, keys.pause()))
    running = (key[keys.HELD_ID] for key, _ in scan(txn, Table.HELD))
    suspended = (key[keys.TIMER_ID] for key, _ in scan(txn, Table.TIMERS, bytes((Timer.WAKE,))))
    return chain.from_iterable(islice(ids, TASKS_MAX) for ids in (paused, running, suspended))


def _check_task(txn: ReadTxn, id: bytes, pauses: _ErrorGroups, steps: _ErrorGroups) -> None:
    raw = txn.get(Table.TASKS, id)
    if raw is None or not t.flags_of(raw) & t.HAS_CHECKPOINT_OR_STEPS:
        return
    task, pause = t.unpack(id, raw), pause_record.read(txn, id)
    if pause is not None:
        if (divergence := pause.divergence).cause == Cause.ERROR:
            pauses.add(txn, task, divergence.recorded, without_message(divergence.detail), pause.tries, pause.since_ms)
        return
    step = find_failing_step(txn, task, RECORDS_CHECKED_MAX, BYTES_CHECKED_MAX)
    # The broker stores records without validating them.
    if step is not None and step.error is not None and type(step.tries) is int and step.tries >= TRIES_MIN:
        name, error = (str(text)[: limits.NAME_CHARS_MAX] for text in (step.name, step.error[0]))
        steps.add(txn, task, name, error, min(step.tries, limits.ATTEMPTS_MAX))


def _add_shared_key(txn: ReadTxn, task: t.Task, views: list[SharedKeyView]) -> None:
    type_ = find_name(txn, keys.KIND_TYPE, task.type)
    if (view := next((each for each in views if each["type"] == type_), None)) is not None:
        view["count"] += 1
    elif len(views) < REPORTED_PER_QUEUE_MAX:
        views.append(SharedKeyView(type=type_, count=1, example=str(UUID(bytes=task.id))))
