"""Finds the holders of a unique key. A manual retry does not check the key, so it can add a second one.

Keys with ``during="pending"`` never count as shared, because an ordinary backoff can give them two holders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice, pairwise
from typing import Final

from tq import limits
from tq.errors import Conflict, NotFound, TqError
from tq.model.task_spec import Spec
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.log_formats import KEY_TYPES_FORMAT
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import unique_ttl
from tq.statemachine.tasks.task import UNIQUE_RUNNING, Task, read_task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SCANNED_KEYS_MAX: Final = 50_000
_HOLDERS_MAX: Final = 100  # Retries can give one unique key any number of holders.


def find_only_holder(
    txn: ReadTxn, key: str, now_ms: int, read_visible: Callable[[bytes], Task | None]
) -> Task | TqError:
    """Return the task that a key selects for an update or cancellation. ``read_visible`` omits hidden tasks."""
    prefix = keys.unique_prefix(keys.hash_key(key))
    ids = [row[keys.UNIQUE_HOLDER_ID] for row, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), _HOLDERS_MAX)]
    if timed_holder := unique_ttl.find_holder(txn, key, now_ms):
        ids.append(timed_holder)
    holders = [task for id in ids if (task := read_visible(id))]
    if len(holders) > 1:
        return Conflict(f"several tasks hold the unique key {key!r}. Select one of them by its ID")
    if not holders:
        return NotFound(
            f"no task holds the unique key {key!r}, so nothing was changed. If the task is still in an outbox, it "
            "keeps its original time, and submitting the key again does not replace it. In that case, repeat this call "
            "after the relay has delivered the task",
            detail={"purged": False},
        )
    return holders[0]


def check_type(ctx: ApplyContext, spec: Spec, holder: bytes, holder_type: str | None = None) -> Conflict | None:
    """Return an error if the holder of a new task's unique key has another type, by default the stored one."""
    assert spec.unique is not None
    if ctx.state_format < KEY_TYPES_FORMAT:
        return None
    if holder_type is None:
        task = read_task(ctx.txn, holder)
        holder_type = unique_ttl.find_type(ctx.txn, spec.unique[0]) if task is None else ctx.types.name_of(task.type)
    if holder_type in (None, spec.type):
        return None
    message = stored_text.UNIQUE_KEY_TAKEN(holder=holder.hex(), holder_type=repr(holder_type), type=repr(spec.type))
    return message.to_error(Conflict, field="unique")


def find_other_key_holder(txn: ReadTxn, task: Task) -> bytes | None:
    """Return another task that holds the unique key of a task, which may have finished, or None."""
    if not task.flags & UNIQUE_RUNNING:
        return None
    prefix = keys.unique_prefix(task.unique_hash)
    holders = [key[keys.UNIQUE_HOLDER_ID] for key, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 2)]
    return next((id for id in holders if id != task.id), None)


def is_key_held(txn: ReadTxn, unique_hash: bytes) -> bool:
    prefix = keys.unique_prefix(unique_hash)
    return bool(txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1))


def select_shared(txn: ReadTxn, ids: list[bytes]) -> list[bytes]:
    """Return the IDs of the tasks whose unique key another task holds."""
    return [id for id in ids if (task := read_task(txn, id)) is not None and find_other_key_holder(txn, task)]


def scan_shared_keys(txn: ReadTxn) -> Iterator[tuple[Task, Task] | None]:
    """Yield each pair of unfinished tasks with the same key, and None for each other key that is examined."""
    rows = islice(scan(txn, Table.KEYS, keys.unique_prefix(b"")), SCANNED_KEYS_MAX)
    for (first, _), (second, _) in pairwise(rows):  # The holders of one key have adjacent rows.
        if first[: -limits.ID_BYTES] == second[: -limits.ID_BYTES]:
            one, other = read_task(txn, first[keys.UNIQUE_HOLDER_ID]), read_task(txn, second[keys.UNIQUE_HOLDER_ID])
            if one is not None and other is not None and find_other_key_holder(txn, one):
                yield one, other
                continue
        yield None
