"""What became of a task's past attempts: a row each, except for one that simply completed (the header tells that).

A row is CBOR ``[what, fence, attempt, started_ms, ended_ms, worker, outcome | null, error | null, times]``. ``outcome``
is what the worker reported, null where none did. Refused outcomes have rows, too (``what`` = stale; ``started_ms`` is
0 and ``worker`` is the one that sent it, if its session is open); the same one again only raises ``times``, and a
task has at most STALE_ROWS_MAX of them, so that a worker which does not stop cannot push the attempts out.

A task keeps its last HISTORY_ROWS_MAX rows; how many were dropped follows from the number of the next one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from tq import limits
from tq.model import cbor
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.table_scan import scan_range
from tq.statemachine.tasks.task import STALE_MAX, Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

FAILED: Final = "failed"
TIMED_OUT: Final = "timed_out"
RELEASED: Final = "released"
FOLLOWED: Final = "followed"  # its handler has left the task to others
SNOOZED: Final = "snoozed"
CRASHED: Final = "crashed"
CANCELLED: Final = "cancelled"  # the grace of a cancel was over
DEADLINE: Final = "deadline"
STALE: Final = "stale"
COMPLETED: Final = "completed"  # never a row: made of the header by whoever reads

STALE_ROWS_MAX: Final = 8  # of a task; more are only counted, in its header
_PAGE_ROWS: Final = 4


def record(entry: ApplyContext, task: Task, what: str, outcome: int | None, error: list[str] | None) -> None:
    """Write the row of the attempt that ends now. The caller saves the task."""
    row = [what, task.fence, task.attempt, task.started_ms, entry.time_ms, task.worker, outcome, error, 1]
    _append(entry.txn, task, row)


def record_stale(entry: ApplyContext, task: Task, session: bytes, fence: int, outcome: int) -> None:
    """Write that an outcome was refused. The caller saves the task."""
    task.stale_count = min(task.stale_count + 1, STALE_MAX)
    txn = entry.txn
    refused = [(number, row) for number, row in enumerate(read_rows(txn, task), count_dropped(task)) if row[0] == STALE]
    for number, row in refused:
        if row[1] == fence and row[6] == outcome:
            row[4] = entry.time_ms
            row[8] += 1
            txn.put(Table.HISTORY, keys.history(task.id, number), cbor.dumps(row))
            return
    if len(refused) >= STALE_ROWS_MAX:
        return
    known = entry.sessions.get(session)
    worker = "" if known is None else known.name
    _append(txn, task, [STALE, fence, task.attempt, 0, entry.time_ms, worker, outcome, None, 1])


def find_report(txn: ReadTxn, task: Task, fence: int, outcome: int) -> list[Any] | None:
    """The row of the attempt whose worker reported an outcome of this kind under
    this fence, as far as the rows go back."""
    return next(
        (row for row in read_rows(txn, task) if row[1] == fence and row[6] == outcome and row[0] != STALE), None
    )


def read_rows(txn: ReadTxn, task: Task) -> list[list[Any]]:
    """All that are left, the oldest first."""
    if not task.history_count:
        return []
    start, stop = keys.history(task.id, 0), keys.history(task.id, task.history_count)
    return [cbor.loads(raw) for _, raw in txn.scan(Table.HISTORY, start, stop, limits.HISTORY_ROWS_MAX)]


def read_rows_reversed(txn: ReadTxn, task: Task) -> Iterator[tuple[list[Any], int]]:
    """The newest first, each with its bytes; read as far as they are taken."""
    start, stop = keys.history(task.id, 0), keys.history(task.id, task.history_count)
    for _, raw in scan_range(txn, Table.HISTORY, start, stop, _PAGE_ROWS, is_reversed=True):
        yield cbor.loads(raw), len(raw)


def count_dropped(task: Task) -> int:
    """How many rows are gone."""
    return max(0, task.history_count - limits.HISTORY_ROWS_MAX)


def delete(txn: Txn, task: Task) -> None:
    for number in range(count_dropped(task), task.history_count):
        txn.delete(Table.HISTORY, keys.history(task.id, number))


def _append(txn: Txn, task: Task, row: list[Any]) -> None:
    number = task.history_count
    txn.put(Table.HISTORY, keys.history(task.id, number), cbor.dumps(row))
    task.history_count = number + 1
    if number >= limits.HISTORY_ROWS_MAX:
        txn.delete(Table.HISTORY, keys.history(task.id, number - limits.HISTORY_ROWS_MAX))
