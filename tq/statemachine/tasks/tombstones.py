"""Tombstones, which recognize a late duplicate of a purged task or group during the deduplication window.

A tombstone has one of two stored forms:

- A task leaves a *record* in a block (``record_blocks.py``). The record has the ID, the expiry time, the start of the
  content hash, the queue's number, the state and the reason. The record of a task with an idempotency key is in a
  second set of blocks, and ends with the hash of that key.
- A group leaves a *row* with a timer. The row is the CBOR array ``[hash, state, ended_ms, until_ms, idempotency row key
  | null, reason, queues]``. Before log format 6, tasks left rows too, and no row had the last field.

Rows are never converted to records. They expire within one deduplication window.

A tombstone does not keep its queue's name interned, because names are limited. When the name is reclaimed, it is
*retired* instead: it stays readable by its number, which is never reused, until all current tombstones have expired.
"""

import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from tq.limits import ID_BYTES
from tq.model import cbor
from tq.model.enums import State
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Timer
from tq.statemachine.tasks.record_blocks import TIME_BYTES, RecordBlocks, pack_time
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

RECORD_HASH_BYTES: Final = 12
"""The hash only chooses between DUPLICATE and CONFLICT. The whole ID is stored, so no new task is ever rejected."""
_RECORD: Final = struct.Struct(f">{ID_BYTES}s{TIME_BYTES}s{RECORD_HASH_BYTES}sIBB")
_WITHOUT_KEY: Final = RecordBlocks(b"\1", _RECORD.size)
_WITH_KEY: Final = RecordBlocks(b"\2", _RECORD.size + keys.HASH_BYTES)
BLOCKS_BY_TAG: Final = {blocks.tag: blocks for blocks in (_WITHOUT_KEY, _WITH_KEY)}


class Tombstone(NamedTuple):
    """What is known about a purged task or group.

    Attributes:
        content: The content hash, or its start.
        queues: A task's queue number or a group's queue names. It is None if the tombstone predates log format 6.
    """

    content: bytes
    state: State
    reason: int
    queues: int | list[str] | None

    def has_content(self, content_hash: bytes) -> bool:
        """Return whether the purged task had this content hash."""
        is_record = len(self.content) == RECORD_HASH_BYTES
        return self.content == (content_hash[:RECORD_HASH_BYTES] if is_record else content_hash)


def find(txn: ReadTxn, id: bytes) -> Tombstone | None:
    """Return the tombstone of a purged task or group, or None."""
    row = txn.first(Table.TOMBSTONES, id, keys.TOMBSTONES_END)
    if row is None:
        return None  # Blocks follow all rows, so there are no blocks either.
    if row[0] == id:
        content, state, _ended_ms, _until_ms, _key, reason, *queues = cbor.loads(row[1])
        return Tombstone(content, State(state), reason, queues[0] if queues else None)
    record = _WITHOUT_KEY.find(txn, id) or _WITH_KEY.find(txn, id)
    if record is None:
        return None
    _id, _until, content, queue, state, reason = _RECORD.unpack_from(record)
    return Tombstone(content, State(state), reason, queue)


def contains_any(txn: ReadTxn, ids: Collection[bytes]) -> bool:
    """Return whether any of these IDs has a tombstone."""
    first = txn.first(Table.TOMBSTONES, min(ids), keys.TOMBSTONES_END) if ids else None
    if first is None:
        return False
    ids = sorted(ids)
    return (
        (first[0] <= ids[-1] and bool(txn.get_many(Table.TOMBSTONES, ids)))
        or _WITHOUT_KEY.contains_any(txn, ids)
        or _WITH_KEY.contains_any(txn, ids)
    )


def queues_of(txn: ReadTxn, id: bytes) -> Sequence[str] | None:
    """Return the queues of a purged task or group, or None if it has no tombstone that records them."""
    tombstone = find(txn, id)
    queues = None if tombstone is None else tombstone.queues
    if not isinstance(queues, int):
        return queues
    name = txn.get(Table.NAMES, keys.name_by_number(keys.KIND_QUEUE, queues)) or txn.get(
        Table.KEYS, keys.retired_queue(queues)
    )
    # A retired name and the last tombstone that needs it are due together, and the name's timer can fire first.
    return None if name is None else [name.decode()]


# ---- Writing ----


def add_tasks(ctx: ApplyContext, tasks: Iterable[tuple[bytes, bytes, str | None, int, int, int, int]]) -> None:
    """Leave a tombstone for each ``(ID, content hash, idempotency key, queue, state, reason, end time)``."""
    until_ms = ctx.time_ms + ctx.settings.tombstone_keep_ms
    if ctx.state_format < replay_only.COMPACT_TOMBSTONES_FORMAT:
        for id, content, key, _queue, state, reason, ended_ms in tasks:
            row_key = None if key is None else keys.idempotency(key)
            _put_row(ctx, id, until_ms, [content, int(state), ended_ms, until_ms, row_key, reason])
        return
    until, pack = pack_time(until_ms), _RECORD.pack
    records = [
        pack(id, until, content, queue, state, reason) + (b"" if key is None else keys.hash_key(key))
        for id, content, key, queue, state, reason, _ended_ms in tasks
    ]
    if ctx.new_tombstones is None:
        _insert(ctx, records)
    else:
        ctx.new_tombstones += records


def add_group(
    ctx: ApplyContext, id: bytes, content: bytes, queues: Sequence[str], state: int, reason: int, ended_ms: int
) -> None:
    """Leave the tombstone of a group. It is a row, because a group can have many queues."""
    until_ms = ctx.time_ms + ctx.settings.tombstone_keep_ms
    fields: list[object] = [content, int(state), ended_ms, until_ms, None, reason]
    is_old_format = ctx.state_format < replay_only.COMPACT_TOMBSTONES_FORMAT
    _put_row(ctx, id, until_ms, fields if is_old_format else [*fields, list(queues)])


@contextmanager
def batched(ctx: ApplyContext) -> Iterator[None]:
    """Write the tombstones of all tasks that the block purges at its end. The block must not look for them."""
    if ctx.new_tombstones is not None:
        raise AssertionError("batches of tombstones cannot be nested")
    records = ctx.new_tombstones = []
    yield
    ctx.new_tombstones = None
    if records:
        _insert(ctx, records)


def _put_row(ctx: ApplyContext, id: bytes, until_ms: int, fields: list[object]) -> None:
    ctx.txn.put(Table.TOMBSTONES, id, cbor.dumps(fields))
    ctx.txn.put(Table.TIMERS, keys.timer(Timer.TOMBSTONE, until_ms, id), b"")


def _insert(ctx: ApplyContext, records: list[bytes]) -> None:
    txn = ctx.txn
    _WITHOUT_KEY.insert(txn, [record for record in records if len(record) == _RECORD.size])
    _WITH_KEY.insert(txn, [record for record in records if len(record) > _RECORD.size])
    # The window may have been longer before, so the newest tombstone does not always expire last.
    until_ms = ctx.time_ms + ctx.settings.tombstone_keep_ms
    if until_ms > keys.unpack_u64(txn.get(Table.META, keys.TOMBSTONES_UNTIL)):
        txn.put(Table.META, keys.TOMBSTONES_UNTIL, keys.pack_u64(until_ms))


# ---- Expiry ----


def expire(ctx: ApplyContext, limit: int) -> int:
    """Delete up to ``limit`` tombstones that are due, and free their idempotency keys. Return their number."""
    txn, count = ctx.txn, 0
    start, stop = keys.timers_until(Timer.TOMBSTONE, ctx.time_ms)
    # Expiring one block can move the timers of its neighbours, so the timers are read one at a time.
    while count < limit and not ctx.is_read_budget_spent and (timer := txn.first(Table.TIMERS, start, stop)):
        timer_key, tag = timer
        id = timer_key[keys.TIMER_ID]
        if tag:
            records = BLOCKS_BY_TAG[tag].expire(txn, id, ctx.time_ms, limit - count)
            if tag == _WITH_KEY.tag:
                txn.delete_many(Table.KEYS, [keys.idempotency_by_hash(record[_RECORD.size :]) for record in records])
            count += len(records)
        else:
            txn.delete(Table.TIMERS, timer_key)
            _expire_row(ctx, id)
            count += 1
    return count


def _expire_row(ctx: ApplyContext, id: bytes) -> None:
    raw = ctx.txn.get(Table.TOMBSTONES, id)
    if raw is None:
        raise AssertionError(f"tombstone {id.hex()} has a timer but is missing from the store")
    _hash, _state, _ended_ms, _until_ms, key, *_more = cbor.loads(raw)
    if key is not None:
        ctx.txn.delete(Table.KEYS, key)
    ctx.txn.delete(Table.TOMBSTONES, id)


# ---- Retired queue names ----


def retire_queue(ctx: ApplyContext, number: int, name: str) -> None:
    """Keep the name of a queue whose number was reclaimed, for as long as a tombstone can refer to that number."""
    until_ms = keys.unpack_u64(ctx.txn.get(Table.META, keys.TOMBSTONES_UNTIL))
    if until_ms > ctx.time_ms:
        ctx.txn.put(Table.KEYS, keys.retired_queue(number), name.encode())
        ctx.txn.put(Table.TIMERS, keys.timer(Timer.RETIRED_QUEUE, until_ms, number.to_bytes(ID_BYTES)), b"")


def expire_retired_queue(ctx: ApplyContext, id: bytes) -> None:
    """Delete a retired queue name. ``id`` is the queue's number."""
    ctx.txn.delete(Table.KEYS, keys.retired_queue(int.from_bytes(id)))
