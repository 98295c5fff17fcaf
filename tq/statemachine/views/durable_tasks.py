"""Lists and counts durable tasks by what they are doing.

Here a durable task is any unfinished task that has a step history. Paused tasks are read from their pause records. The
other statuses have no index, because it would cost every durable task two more writes, so listing or counting them
scans the task headers. That takes about a second per million retained tasks, and yields regularly.
"""

from collections.abc import Callable, Generator
from typing import Final

import attrs

from tq import limits
from tq.auth.permissions import QueueScope
from tq.model.enums import DURABLE_STATUSES, FINAL_STATES, DurableStatus
from tq.model.views import TaskView
from tq.statemachine.tasks import task as t
from tq.statemachine.views.task_view import durable_status, queue_and_type, task_view
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_CHUNK_ROWS: Final = 500
_YIELD_AFTER_TASKS: Final = 20  # Examining a durable task costs far more than skipping a header.


@attrs.frozen
class DurableQuery:
    """A request for one page of durable tasks, newest first.

    Attributes:
        status: The status to list, or None for all.
        before: List only tasks with a lower ID. None starts at the newest.
        with_counts: Also count all matching tasks by status, regardless of ``status``, ``before`` and ``limit``.
    """

    scope: QueueScope
    status: str | None
    queue: str | None
    type: str | None
    limit: int
    before: bytes | None
    with_counts: bool


DurableListing = tuple[list[TaskView], bytes | None, dict[str, int] | None]
"""The task views, the ``before`` of the next page or None, and the counts if they were requested."""


def list_durable_tasks(get_txn: Callable[[], ReadTxn], query: DurableQuery) -> Generator[None, None, DurableListing]:
    """Return a page of durable tasks, the cursor for the next page, and the counts by status if requested.

    This generator yields periodically so that a long scan does not block the broker. Log entries may be applied at each
    yield. Counting requires a full scan, which continues after the page is full.
    """
    counts = dict.fromkeys(DURABLE_STATUSES, 0)
    views: list[TaskView] = []
    cursor, read_bytes = None, 0
    # Paused tasks have their own index, so listing only them needs no scan of all tasks.
    is_paused_only = query.status == DurableStatus.PAUSED and not query.with_counts
    scan_before = None if query.with_counts else query.before  # Counting also covers the tasks of earlier pages.
    while True:
        read_chunk = _read_paused_ids if is_paused_only else _read_candidates
        ids, scan_before = read_chunk(get_txn(), scan_before)
        for number, id in enumerate(ids, 1):
            if number % _YIELD_AFTER_TASKS == 0:
                yield
            txn = get_txn()
            task = t.read_task(txn, id)
            status = None if task is None or not _matches(txn, task, query) else durable_status(txn, task)
            if task is None or status is None:
                continue
            counts[status] += 1
            # A task with another status, or one that belongs to an earlier page, is only counted.
            if query.status not in (None, status) or (query.before is not None and id >= query.before):
                continue
            # A page is limited both by its number of tasks and by the total size of the specs that were read for it.
            if len(views) < query.limit and read_bytes < limits.LIST_READ_BYTES_MAX:
                # 0 requests none of the optional parts, such as the result. Only the start of the payload is included.
                views.append(task_view(txn, task, 0, limits.LIST_PAYLOAD_BYTES_MAX))
                read_bytes += task.spec_bytes
            elif views:  # The page is full, and this task shows that there is another page.
                cursor = views[-1]["id"]
                if not query.with_counts:
                    return views, cursor, None
        if scan_before is None:
            return views, cursor, counts if query.with_counts else None
        yield


def _read_candidates(txn: ReadTxn, before: bytes | None) -> tuple[list[bytes], bytes | None]:
    """Scan one chunk of tasks with IDs below ``before``, newest first, for unfinished ones that may be durable.

    Return their IDs, and the ``before`` of the next chunk (None at the end). ``CHECKPOINT_BIT`` is set for a task with
    a checkpoint or a step history, so the caller must still check which of the two it has.
    """
    rows = txn.scan_back(Table.TASKS, keys.LOWEST, before, _CHUNK_ROWS)
    ids = [id for id, raw in rows if raw[t.FLAGS_OFFSET] & t.CHECKPOINT_BIT and t.state_of(raw) not in FINAL_STATES]
    return ids, rows[-1][0] if len(rows) == _CHUNK_ROWS else None


def _read_paused_ids(txn: ReadTxn, before: bytes | None) -> tuple[list[bytes], bytes | None]:
    """Return one chunk of paused tasks' IDs below ``before``, and where the next chunk starts (None at the end)."""
    stop = keys.prefix_end(keys.pause()) if before is None else keys.pause(before)
    ids = [key[keys.PAUSE_ID] for key, _raw in txn.scan_back(Table.KEYS, keys.pause(), stop, _CHUNK_ROWS)]
    return ids, ids[-1] if len(ids) == _CHUNK_ROWS else None


def _matches(txn: ReadTxn, task: t.Task, query: DurableQuery) -> bool:
    queue, type_ = queue_and_type(txn, task)
    return queue in query.scope and query.queue in (None, queue) and query.type in (None, type_)
