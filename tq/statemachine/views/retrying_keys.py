"""Finds the order keys whose first task keeps failing, so that the tasks behind it wait for its retries."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from uuid import UUID

from tq import limits
from tq.model.enums import State
from tq.model.task_spec import parse
from tq.model.views import RetryingKeysView
from tq.statemachine.attempts import history
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

BLOCKED_MS_MIN: Final = 10 * limits.MINUTE_MS
KEYS_MAX: Final = 5_000
READS_PER_PAGE: Final = 100


def scan_retrying_keys(txn: ReadTxn, now_ms: int, views: dict[int, RetryingKeysView]) -> Iterator[None]:
    """Add a view for each queue that has such keys, by its number. The caller may apply log entries at each yield."""
    start = keys.limit_order(b"")
    stop, reads = keys.prefix_end(start), 0
    for _ in range(KEYS_MAX):
        rows = txn.scan(Table.KEYS, start, stop, 2)
        if len(rows) < 2:
            return
        (first_key, first_id), (second_key, second_id) = rows
        prefix = first_key[keys.LIMIT_ORDER_PREFIX]
        start, reads = keys.prefix_end(prefix) or b"", reads + 1
        task = t.read_task(txn, first_id) if second_key.startswith(prefix) else None
        if task is not None and task.history_count:
            reads += task.attempt
            since_ms = _find_first_failure_ms(txn, task)
            if since_ms is not None and now_ms - since_ms >= BLOCKED_MS_MIN:
                views[task.queue] = _add_key(txn, views.get(task.queue), task, second_id, since_ms / 1000)
        if reads >= READS_PER_PAGE:
            reads = 0
            yield


def _find_first_failure_ms(txn: ReadTxn, task: Task) -> int | None:
    """Return when the task's current series of failed attempts began, or None if it is not in such a series."""
    if task.state not in (State.SCHEDULED, State.PENDING, State.RUNNING):
        return None
    attempt, since_ms = task.attempt - (task.state is State.RUNNING), None
    for row, _size in history.read_rows_lazily(txn, task, is_reversed=True):
        if attempt < 1:
            break
        if row[history.ROW_KIND] in (history.FAILED, history.TIMED_OUT):
            attempt, since_ms = row[history.ROW_ATTEMPT] - 1, row[history.ROW_ENDED_MS]
    return since_ms


def _add_key(txn: ReadTxn, view: RetryingKeysView | None, task: Task, waiting: bytes, since: float) -> RetryingKeysView:
    if view is not None and view["since"] <= since:
        view["count"] += 1
        return view
    spec = parse(txn.get(Table.SPECS, task.id) or b"")
    return RetryingKeysView(
        count=1 if view is None else view["count"] + 1,
        key=spec.order_key or (spec.debounce[0] if spec.debounce else ""),
        example=str(UUID(bytes=task.id)),
        waiting=str(UUID(bytes=waiting)),
        since=since,
    )
