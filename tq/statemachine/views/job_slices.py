"""The size of a bulk job's next *slice*: the tasks that the job processes in one log entry.

The leader chooses the size before it proposes the entry.
"""

from __future__ import annotations

from itertools import accumulate, takewhile

from tq import limits
from tq.model.enums import JOB_CANCEL
from tq.statemachine.tasks.bulk_jobs import CANCEL_SCAN_FACTOR, BulkJob, is_cancel_candidate
from tq.statemachine.tasks.task import unpack
from tq.statemachine.views.filters import Filter
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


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
        ids = [key[keys.ENDED_ID] for key, _ in txn.scan(Table.ENDED, *job.ended_range, limits.JOB_SLICE_TASKS)]
        headers = txn.get_many(Table.TASKS, ids)
        sizes = (unpack(id, headers[id]).spec_bytes for id in ids)
    fitting = len(list(takewhile(lambda total: total <= limits.LIST_READ_BYTES_MAX, accumulate(sizes))))
    # ``fitting`` is the number of rows whose tasks stay within the size limit. One task is added, so that the job makes
    # progress even if none fits, and so that it notices when no task is left.
    return min(fitting // rows_per_task + 1, tasks_max)
