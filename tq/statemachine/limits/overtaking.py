"""Keeps the retry of a finished task from running after later tasks with its order key.

A task that fails releases its order key, and its retry joins the end of the line. The task is *overtaken* if a later
task has completed or is in that line. A later task that has also failed does not count, so all tasks of an outage can
be retried in their order.

A task's *rank* is the position that it first had under its key, and it keeps that rank through retries. The later tasks
can be purged first, so a key stores the highest rank that has completed, for as long as it has ranked tasks.

| Key in KEYS    | Value                                                                                    |
|----------------|------------------------------------------------------------------------------------------|
| task           | its order key's ID and its rank, from its first failure until it completes or is purged  |
| order key's ID | the number of such tasks (u64), and the highest rank that has completed since the first  |
"""

from collections import Counter
from typing import Final

from tq.errors import InvalidState
from tq.model.enums import STEP_HEADER, Reason
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.log_formats import OVERTAKEN_FORMAT
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks.task import HAS_PARENTS, NO_POSITION, KeyLimitIds, Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_ORDER_ID: Final = slice(16)
_RANK: Final = slice(16, None)
_COUNT: Final = slice(keys.U64.size)
_COMPLETED_RANK: Final = slice(keys.U64.size, None)
_CHECKED_TASKS_MAX: Final = 16  # The last task in line has the highest rank, unless it was retried out of order.


def on_failed(ctx: ApplyContext, task: Task, reason: Reason) -> None:
    """Store the rank of a task that is ending without completing, before it releases its order key."""
    ids = task.limits
    if ctx.state_format < OVERTAKEN_FORMAT or ids is None or not ids.is_in_order_queue or reason is Reason.REPLACED:
        return
    # A compensation is needed whatever has run since.
    if has_rank(ctx.txn, task) or (task.flags & HAS_PARENTS and STEP_HEADER in dict(ctx.load_spec(task.id).headers)):
        return
    ctx.txn.put(Table.KEYS, keys.order_rank(task.id), ids.order + ids.order_position)
    _update_key(ctx.txn, ids.order, 1)


def on_completed(txn: Txn, id: bytes, ids: KeyLimitIds) -> None:
    """Let a task that has completed overtake the failed tasks before it. ``ids`` still has its position."""
    if ids.is_in_order_queue and txn.get(Table.KEYS, keys.order_progress(ids.order)) is not None:
        _update_key(txn, ids.order, 0, _read_rank(txn, id) or ids.order_position)
        forget(txn, id)


def forget(txn: Txn, id: bytes) -> None:
    """Delete the rank of a task that has completed or is purged, if it has one."""
    if (row := txn.get(Table.KEYS, keys.order_rank(id))) is not None:
        txn.delete(Table.KEYS, keys.order_rank(id))
        _update_key(txn, row[_ORDER_ID], -1)


def has_rank(txn: ReadTxn, task: Task) -> bool:
    return task.limits is not None and _read_rank(txn, task.id) is not None


def is_overtaken(txn: ReadTxn, id: bytes) -> bool:
    """Return whether the retry of a finished task would run after a later task with its order key."""
    row = txn.get(Table.KEYS, keys.order_rank(id))
    if row is None:
        return False
    order_id, rank = row[_ORDER_ID], row[_RANK]
    if (txn.get(Table.KEYS, keys.order_progress(order_id)) or b"")[_COMPLETED_RANK] > rank:
        return True
    prefix = keys.limit_order(order_id)
    line = txn.scan_back(Table.KEYS, prefix, keys.prefix_end(prefix), _CHECKED_TASKS_MAX)
    return any((_read_rank(txn, other) or key.removeprefix(prefix)) > rank for key, other in line)


def validate_retry(txn: ReadTxn, task: Task, target: bytes) -> InvalidState | None:
    """Return an error if a finished task is overtaken. ``target`` is the task or group whose retry would restart it."""
    if task.limits is None or not is_overtaken(txn, task.id):
        return None
    return stored_text.RETRY_OF_OVERTAKEN(target=target.hex(), id=task.id.hex()).to_error(InvalidState)


def rebuild(txn: Txn) -> None:
    """Delete the ranks of lost tasks, and count the others again."""
    counts: Counter[bytes] = Counter()
    for key, row in scan(txn, Table.KEYS, keys.order_rank()):
        if txn.get(Table.TASKS, key.removeprefix(keys.order_rank())) is None:
            txn.delete(Table.KEYS, key)
        else:
            counts[row[_ORDER_ID]] += 1
    for key, row in scan(txn, Table.KEYS, keys.order_progress()):
        counts[key.removeprefix(keys.order_progress())] -= keys.unpack_u64(row[_COUNT])
    for order_id, missing in counts.items():
        _update_key(txn, order_id, missing)


def _read_rank(txn: ReadTxn, id: bytes) -> bytes | None:
    row = txn.get(Table.KEYS, keys.order_rank(id))
    return None if row is None else row[_RANK]


def _update_key(txn: Txn, order_id: bytes, change: int, completed_rank: bytes = NO_POSITION) -> None:
    """Add ``change`` to a key's number of ranked tasks, and raise its completed rank. Delete the row at 0."""
    key = keys.order_progress(order_id)
    row = txn.get(Table.KEYS, key) or keys.pack_u64(0)
    if (count := keys.unpack_u64(row[_COUNT]) + change) > 0:
        txn.put(Table.KEYS, key, keys.pack_u64(count) + max(row[_COMPLETED_RANK], completed_rank))
    else:
        txn.delete(Table.KEYS, key)
