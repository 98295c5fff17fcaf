"""The rules for promises with a key, whose IDs are derived from that key instead of from the time.

- The same ID is created again whenever its key is used after a purge. Such a promise therefore leaves no tombstone, and
  is purged as soon as its value expires.
- Task listings are ordered by ID, which shows nothing about the age of such a promise. A row therefore lists each task
  with their ID prefix at a *position* that starts with its creation time, as other IDs do. Each new row also lists a
  few of the tasks that older releases stored without one, in the order of their IDs.
"""

from collections.abc import Collection
from typing import Final

from tq import limits
from tq.model.task_spec import PROMISE_ID_PREFIX, Spec
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.record_blocks import TIME_BYTES, pack_time
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

UNLISTED_PREFIX: Final = bytes(len(PROMISE_ID_PREFIX))
"""Replaces the prefix of an ID that has no row yet. Such a task predates the rows, so it sorts as the oldest."""
IDS_END: Final = PROMISE_ID_PREFIX + b"\xff" * limits.ID_BYTES
_BACKFILL_ROWS: Final = 8


def is_keyed(spec: Spec) -> bool:
    return spec.promise and spec.idempotency_key is None and spec.id.startswith(PROMISE_ID_PREFIX)


def is_keyed_task(ctx: ApplyContext, task: Task) -> bool:
    return task.id.startswith(PROMISE_ID_PREFIX) and is_keyed(ctx.load_spec(task.id))


def has_prefix(ids: Collection[bytes]) -> bool:
    """Return whether any of these IDs has the prefix of promises with a key. This is fast for time-ordered IDs."""
    return max(ids) > PROMISE_ID_PREFIX and any(id.startswith(PROMISE_ID_PREFIX) for id in ids)


def add(ctx: ApplyContext, task: Task) -> None:
    """Register a new task if its ID has the prefix of promises with a key. The caller saves it."""
    if not task.id.startswith(PROMISE_ID_PREFIX) or ctx.state_format < replay_only.KEYED_PROMISES_FORMAT:
        return
    txn = ctx.txn
    _put_position(txn, task)
    # Tasks that requested a purged promise with this key also retain the new one.
    dependents = keys.dependent(task.id)
    if txn.scan(Table.KEYS, dependents, keys.prefix_end(dependents), 1):
        task.flags |= t.HAS_CHILDREN
    if (start := first_unlisted_id(txn)) != IDS_END:
        rows = txn.scan(Table.TASKS, start, IDS_END, _BACKFILL_ROWS)
        for id, raw in rows:
            _put_position(txn, t.unpack(id, raw))
        txn.put(Table.META, keys.PROMISES_LISTED, keys.after(rows[-1][0]) if len(rows) == _BACKFILL_ROWS else IDS_END)


def remove(txn: Txn, task: Task) -> None:
    if task.id.startswith(PROMISE_ID_PREFIX):
        txn.delete(Table.KEYS, keys.listed_promise(_timed_position(task)))


def first_unlisted_id(txn: ReadTxn) -> bytes:
    """Return the lowest ID that may lack a position row, or IDS_END."""
    return txn.get(Table.META, keys.PROMISES_LISTED) or PROMISE_ID_PREFIX


def find_position(txn: ReadTxn, id: bytes) -> bytes:
    """Return the position of any stored task in a listing that is ordered by submission."""
    if not id.startswith(PROMISE_ID_PREFIX):
        return id
    position = _timed_position(t.unpack(id, txn.get(Table.TASKS, id) or b""))
    is_listed = txn.get(Table.KEYS, keys.listed_promise(position)) == id
    return position if is_listed else UNLISTED_PREFIX + id[len(UNLISTED_PREFIX) :]


def _put_position(txn: Txn, task: Task) -> None:
    txn.put(Table.KEYS, keys.listed_promise(_timed_position(task)), task.id)


def _timed_position(task: Task) -> bytes:
    return pack_time(task.created_ms) + task.id[TIME_BYTES:]
