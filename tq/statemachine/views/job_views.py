"""Looks ahead for a bulk job: the tasks that it would affect, and the size of its next slice.

A *slice* is the tasks that the job processes in one log entry. The leader chooses the size before it proposes the
entry.
"""

from collections.abc import Callable, Iterator
from itertools import accumulate, takewhile
from typing import Final

from tq import limits
from tq.errors import TqError
from tq.model.enums import JOB_CANCEL, State
from tq.statemachine import format_version
from tq.statemachine.apply_context import ReadContext
from tq.statemachine.durable.compensated_children import UndoCache
from tq.statemachine.tasks import sparing, waiting_retries
from tq.statemachine.tasks.bulk_jobs import (
    CANCEL_SCAN_FACTOR,
    BulkJob,
    is_cancel_candidate,
    is_protected,
    spares_cancelled,
    target_states,
)
from tq.statemachine.tasks.task import Task, unpack
from tq.statemachine.views.filters import Filter, Matcher
from tq.statemachine.views.queries import log_time_ms
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

ENDED_PAGE: Final = 100
UNFINISHED_PAGE: Final = 500
PAGE_BYTES: Final = limits.MIB
"""A page ends early once the filter has read this many bytes of specs and history, as a payload search does."""

_Check = Callable[[Task], tuple[bool, int]]
"""Returns whether the operation would skip a matching task, and how many bytes it has read to find out."""


def dry_run(
    txn: ReadTxn, verb: int, task_filter: Filter, until_ms: int, *, is_out_of_order: bool = False
) -> Iterator[list[Task]]:
    """Yield pages of the tasks that a bulk operation would affect, in the order in which it would process them.

    ``verb`` is the code of the action: cancel, retry or purge. Only tasks that existed at ``until_ms`` are included.

    Each page takes little work and may be empty. The store may change between two pages, so each page reads its tasks
    afresh.

    Raises:
        InvalidState: The action cannot be applied to tasks in the filter's states.
    """
    states = target_states(verb, task_filter.states, format_version.load(txn))
    if isinstance(states, TqError):
        raise states
    matcher = Matcher(txn, task_filter, can_interrupt=True)
    if matcher.is_empty:
        return
    undo_cache: UndoCache = {}
    is_sparing = spares_cancelled(txn, task_filter)

    def check(task: Task) -> tuple[bool, int]:
        ctx = ReadContext(txn)  # Each task gets a whole read budget.
        ctx.undo_cache = undo_cache
        is_skipped = sparing.is_spared(ctx, verb, task_filter.tag, task) or (
            verb != JOB_CANCEL and is_protected(ctx, verb, task, is_sparing=is_sparing, is_out_of_order=is_out_of_order)
        )
        return is_skipped, ctx.read_bytes

    if verb == JOB_CANCEL:
        yield from _scan_unfinished(txn, matcher, states, until_ms, check)
        return
    for state in states:
        if state is State.SCHEDULED:
            yield from _scan_backoffs(txn, matcher, until_ms)
        else:
            yield from _scan_ended(txn, matcher, state, until_ms, check)


def _scan_unfinished(
    txn: ReadTxn, matcher: Matcher, states: list[State], until_ms: int, check: _Check
) -> Iterator[list[Task]]:
    """Yield pages of the matching tasks that a bulk cancel would affect, starting at the highest ID."""
    last: bytes | None = None
    while rows := txn.scan_back(Table.TASKS, b"", last, UNFINISHED_PAGE):
        candidates = [(id, raw) for id, raw in rows if is_cancel_candidate(raw, states, until_ms)]
        page, checked_count = _match(matcher, candidates, check)
        # If matching stopped early because it read too much, the next page starts with the first unchecked task.
        last = rows[-1][0] if checked_count == len(candidates) else keys.after(candidates[checked_count][0])
        yield page


def _scan_ended(txn: ReadTxn, matcher: Matcher, state: State, until_ms: int, check: _Check) -> Iterator[list[Task]]:
    """Yield pages of the matching tasks that reached this final state by ``until_ms``, oldest first."""
    start, stop = keys.ended_range(state, until_ms + 1)
    while rows := txn.scan(Table.ENDED, start, stop, ENDED_PAGE):
        ids = [key[keys.ENDED_ID] for key, _ in rows]
        headers = txn.get_many(Table.TASKS, ids)
        page, checked_count = _match(matcher, [(id, headers[id]) for id in ids], check)
        # `_match` may stop early. Continue with the first task that it has not checked.
        start = keys.after(rows[-1][0]) if checked_count == len(rows) else rows[checked_count][0]
        yield page


def _scan_backoffs(txn: ReadTxn, matcher: Matcher, until_ms: int) -> Iterator[list[Task]]:
    """Yield pages of the matching tasks that are waiting for a retry, in the order of their due times."""

    def check(task: Task) -> tuple[bool, int]:
        return not waiting_retries.is_candidate(txn, task, until_ms), 0

    start, stop = waiting_retries.timer_range(until_ms)
    while rows := txn.scan(Table.TIMERS, start, stop, ENDED_PAGE):
        ids = [key[keys.TIMER_ID] for key, _ in rows]
        headers = txn.get_many(Table.TASKS, ids)
        page, checked_count = _match(matcher, [(id, headers[id]) for id in ids], check)
        start = keys.after(rows[-1][0]) if checked_count == len(rows) else rows[checked_count][0]
        yield page


def _match(matcher: Matcher, headers: list[Pair], check: _Check) -> tuple[list[Task], int]:
    """Return the matching tasks among ``(ID, header)`` pairs, and how many were checked before the page ended.

    Some filters also read a task's spec or history, so the page ends once it and ``check`` have read ``PAGE_BYTES``.
    """
    stop_bytes = matcher.spec_bytes + matcher.history_bytes + PAGE_BYTES
    tasks = []
    for checked, (id, raw) in enumerate(headers, 1):
        if matcher.matches(id, raw):
            is_skipped, read_bytes = check(task := unpack(id, raw))
            stop_bytes -= read_bytes
            if not is_skipped:
                tasks.append(task)
        if matcher.interrupted is not None:
            return tasks, checked - 1
        if matcher.spec_bytes + matcher.history_bytes >= stop_bytes:
            return tasks, checked
    return tasks, len(headers)


# ---- Slices ----


def slice_limit(txn: ReadTxn, operation: bytes) -> int:
    """Return how many tasks the bulk job with the ID ``operation`` should process in its next log entry.

    This is normally JOB_SLICE_TASKS. If the job's filter searches payloads and the next tasks are large, the number is
    reduced so that the search does not block every node for long. A cancellation takes half as many tasks if the
    cluster has completion hooks, because triggering and submitting them doubles the work.

    The state machine also limits the bytes that one entry reads (ENTRY_READ_BYTES_MAX), but that limit is too high for
    a search. It cannot be lowered, because old logs must replay identically.
    """
    raw = txn.get(Table.JOBS, operation)
    if raw is None:
        raise AssertionError(f"bulk operation {operation.hex()} is not in progress")
    job = BulkJob.decode(raw)
    has_hooks = job.verb == JOB_CANCEL and bool(txn.scan(Table.KEYS, keys.HOOKS, keys.prefix_end(keys.HOOKS), 1))
    tasks_max = limits.JOB_SLICE_TASKS // 2 if has_hooks else limits.JOB_SLICE_TASKS
    if not job.states_left or Filter.from_command(job.filter).payload is None:
        return tasks_max
    if job.verb == JOB_CANCEL:
        rows_per_task = CANCEL_SCAN_FACTOR  # A cancellation scans this many tasks for each one that it may cancel.
        rows = txn.scan_back(Table.TASKS, b"", job.last_key or None, limits.JOB_SLICE_TASKS * CANCEL_SCAN_FACTOR)
        sizes = (
            unpack(id, raw).spec_bytes if is_cancel_candidate(raw, job.states_left, job.until_ms) else 0
            for id, raw in rows
        )
    else:
        rows_per_task = 1
        if job.states_left[0] == State.SCHEDULED:
            timers = txn.scan(Table.TIMERS, *job.timer_range(log_time_ms(txn)), limits.JOB_SLICE_TASKS)
            ids = [key[keys.TIMER_ID] for key, _ in timers]
        else:
            ids = [key[keys.ENDED_ID] for key, _ in txn.scan(Table.ENDED, *job.ended_range, limits.JOB_SLICE_TASKS)]
        headers = txn.get_many(Table.TASKS, ids)
        sizes = (unpack(id, headers[id]).spec_bytes for id in ids)
    fitting = len(list(takewhile(lambda total: total <= limits.LIST_READ_BYTES_MAX, accumulate(sizes))))
    # ``fitting`` is the number of rows whose tasks stay within the size limit. One task is added, so that the job makes
    # progress even if none fits, and so that it notices when no task is left.
    return min(fitting // rows_per_task + 1, tasks_max)
