"""Finds the unfinished tasks that need an operator, although no counter shows them.

These are tasks that an error has paused, tasks that are retried after a programming error, steps that keep failing,
cleanups that cannot run, tasks that share a unique key, and order keys whose first task keeps failing.

Each scan covers a limited number of rows. The generators yield after about a millisecond of work, and the caller may
apply log entries at each yield.
"""

from collections.abc import Iterator
from itertools import chain, islice
from typing import Final
from uuid import UUID

from tq import limits
from tq.model import step_record
from tq.model.divergence import Cause, without_message
from tq.model.enums import State
from tq.model.positions import ERROR_TYPE
from tq.model.programming_errors import PROGRAMMING_ERROR_NAMES
from tq.model.step_record import Kind, StepRecord
from tq.model.task_spec import parse
from tq.model.views import ErrorGroupView, FindingsView, RetryingKeysView, SharedKeyView, StuckCleanupView
from tq.statemachine.attempts import history
from tq.statemachine.blockers.cleanups import find_obstacle
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.commands import Timer
from tq.statemachine.durable import pause_record, step_log
from tq.statemachine.queues.interning import find_name
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.duplicates import scan_shared_keys
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

TASKS_MAX: Final = 1_000  # Of each kind: paused, running, unwinding, suspended and scheduled (earliest timers first).
TASKS_PER_PAGE: Final = 50
CLEANUPS_PER_PAGE: Final = 5  # Each may count the tasks ahead of it in its queue.
KEYS_PER_PAGE: Final = 2_000
SCAN_RECORDS_MAX: Final = 8  # A step that keeps failing has one of its task's latest records.
SCAN_BYTES_MAX: Final = 64 * limits.KIB
TRIES_MIN: Final = 2
REPORTED_PER_QUEUE_MAX: Final = 20

Findings = dict[int, FindingsView]
"""The findings by queue number."""
# Concurrent steps can add records after a failed try, but the next try is among the newest records again.
RECORDS_CHECKED_MAX: Final = 1_000
BYTES_CHECKED_MAX: Final = 4 * limits.MIB
BLOCKED_MS_MIN: Final = 10 * limits.MINUTE_MS
ORDER_KEYS_MAX: Final = 5_000
READS_PER_PAGE: Final = 100


def scan_findings(txn: ReadTxn, now_ms: int, findings: Findings, workers: Workers | None = None) -> Iterator[None]:
    """Add the findings of each queue that has any to ``findings``. ``now_ms`` is the log time."""
    pauses, fallback_pauses, steps = _ErrorGroups(), _ErrorGroups(), _ErrorGroups()
    # A paused task also has a timer or a lease, and a task can change its state between two pages.
    for count, id in enumerate(dict.fromkeys(_iter_candidates(txn)), 1):
        _check_task(txn, id, pauses, fallback_pauses, steps)
        if count % TASKS_PER_PAGE == 0:
            yield
    for queue, groups in pauses.largest():
        findings.setdefault(queue, {})["error_pauses"] = groups
    for queue, groups in fallback_pauses.largest():
        findings.setdefault(queue, {})["fallback_pauses"] = groups
    for queue, groups in steps.largest():
        findings.setdefault(queue, {})["failing_steps"] = groups
    yield from _scan_bugs(txn, findings)
    unwinding = [key[keys.UNWINDING_ID] for key, _ in islice(scan(txn, Table.KEYS, keys.unwinding()), TASKS_MAX)]
    for count, id in enumerate(unwinding, 1):
        task = t.read_task(txn, id)
        if task is not None and task.is_unwinding and (obstacle := find_obstacle(txn, task, now_ms, workers)):
            _add_stuck_cleanup(
                txn, task, obstacle, findings.setdefault(task.queue, {}).setdefault("stuck_cleanups", [])
            )
        if count % CLEANUPS_PER_PAGE == 0:
            yield
    for count, pair in enumerate(scan_shared_keys(txn), 1):
        if pair is not None:
            _older, newer = pair
            _add_shared_key(txn, newer, findings.setdefault(newer.queue, {}).setdefault("shared_keys", []))
        if count % KEYS_PER_PAGE == 0:
            yield
    retrying: dict[int, RetryingKeysView] = {}
    yield from _scan_retrying_keys(txn, now_ms, retrying)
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


def _check_task(
    txn: ReadTxn, id: bytes, pauses: _ErrorGroups, fallback_pauses: _ErrorGroups, steps: _ErrorGroups
) -> None:
    raw = txn.get(Table.TASKS, id)
    if raw is None or not t.flags_of(raw) & t.HAS_CHECKPOINT_OR_STEPS:
        return
    task, pause = t.unpack(id, raw), pause_record.read(txn, id)
    if pause is not None:
        if (divergence := pause.divergence).cause == Cause.ERROR:
            pauses.add(txn, task, divergence.recorded, without_message(divergence.detail), pause.tries, pause.since_ms)
        elif (mismatch := pause.describe_fallback()) is not None:
            fallback_pauses.add(txn, task, *mismatch, pause.tries, pause.since_ms)
        return
    step = find_failing_step(txn, task, SCAN_RECORDS_MAX, SCAN_BYTES_MAX)
    # The broker stores records without validating them.
    if step is not None and step.error is not None and type(step.tries) is int and step.tries >= TRIES_MIN:
        name, error = (str(text)[: limits.NAME_CHARS_MAX] for text in (step.name, step.error[0]))
        steps.add(txn, task, name, error, min(step.tries, limits.ATTEMPTS_MAX))


def _scan_bugs(txn: ReadTxn, findings: Findings) -> Iterator[None]:
    """Add the tasks that are waiting for a retry after a programming error."""
    bugs = _ErrorGroups()
    timers = islice(scan(txn, Table.TIMERS, bytes((Timer.DUE,))), TASKS_MAX)
    for count, id in enumerate([key[keys.TIMER_ID] for key, _ in timers], 1):
        task = t.read_task(txn, id)
        if task is not None and history.is_in_backoff(txn, task):
            errors = (row[history.ROW_ERROR] for row, _size in history.read_rows_lazily(txn, task, is_reversed=True))
            error = next(filter(None, errors), None)
            if error is not None and error[ERROR_TYPE] in PROGRAMMING_ERROR_NAMES:
                bugs.add(txn, task, "", error[ERROR_TYPE], task.attempt)
        if count % TASKS_PER_PAGE == 0:
            yield
    for queue, groups in bugs.largest():
        findings.setdefault(queue, {})["bugs"] = groups


def _add_stuck_cleanup(txn: ReadTxn, task: t.Task, obstacle: str, views: list[StuckCleanupView]) -> None:
    type_ = find_name(txn, keys.KIND_TYPE, task.type)
    if (
        view := next((each for each in views if (each["type"], each["obstacle"]) == (type_, obstacle)), None)
    ) is not None:
        view["count"] += 1
    elif len(views) < REPORTED_PER_QUEUE_MAX:
        views.append(StuckCleanupView(type=type_, obstacle=obstacle, count=1, example=str(UUID(bytes=task.id))))


def _add_shared_key(txn: ReadTxn, task: t.Task, views: list[SharedKeyView]) -> None:
    type_ = find_name(txn, keys.KIND_TYPE, task.type)
    if (view := next((each for each in views if each["type"] == type_), None)) is not None:
        view["count"] += 1
    elif len(views) < REPORTED_PER_QUEUE_MAX:
        views.append(SharedKeyView(type=type_, count=1, example=str(UUID(bytes=task.id))))


# ---- Failing steps ----


def find_failing_step(
    txn: ReadTxn, task: Task, records_max: int = RECORDS_CHECKED_MAX, bytes_max: int = BYTES_CHECKED_MAX
) -> StepRecord | None:
    """Return the newest record of a failed try whose step has no later record, or None if there is none."""
    count, read_bytes = step_log.count_records(txn, task), 0
    later_keys: set[bytes] = set()
    for number in reversed(range(max(0, count - records_max), count)):
        value = txn.get(Table.HISTORY, keys.step_log_row(task.id, number))
        if value is None or read_bytes > bytes_max:  # A rerun may not have copied its older records yet.
            break
        read_bytes += len(value)
        row = value[step_log.TIME_BYTES :]
        if row == step_record.ENDING_ROW:  # The task has abandoned the steps that were failing before it unwound.
            break
        key = step_record.peek_key(row)
        if (record := step_record.decode_note(row)) is not None:
            if record.kind is Kind.TRY and key not in later_keys and _has_error(record):
                return record
            if isinstance(record.keys, list):  # The code no longer calls these steps.
                later_keys.update(skipped for skipped in record.keys if isinstance(skipped, bytes))
        later_keys.add(key)
    return None


def _has_error(record: StepRecord) -> bool:
    """Return whether a record has a well-formed error. The broker stores records without validating them."""
    return isinstance(record.error, list) and [type(part) for part in record.error] == [str, str, str]


# ---- Order keys that retries block ----


def _scan_retrying_keys(txn: ReadTxn, now_ms: int, views: dict[int, RetryingKeysView]) -> Iterator[None]:
    """Add a view for each queue that has such keys, by its number. The caller may apply log entries at each yield."""
    start = keys.limit_order(b"")
    stop, reads = keys.prefix_end(start), 0
    for _ in range(ORDER_KEYS_MAX):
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
