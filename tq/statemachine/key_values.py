"""A small key-value store with expiry, for programs such as Celery that use tq as a broker and need to store results.

An entry is replaced as a whole. It records the index of the log entry that last wrote it, so
a reader can wait for a newer value.

A key can also *count* members. Each member gets a position, and gets the same position if it is counted again. The
caller that receives the last expected position therefore knows that all members have arrived, however many were
repeated.

A writer can give an entry a *rank*, and the write is then ignored if the stored entry has a higher rank. Among
uncoordinated writers, the highest rank wins regardless of who writes last.

| Key in KEYS                          | Value                                                           |
|--------------------------------------|-----------------------------------------------------------------|
| "yn", key hash                       | CBOR [expiry time, log index, value or count, optional rank]    |
| "yn", key hash, member hash          | the same, with the member's position. It can outlive the key    |
| "yt", expiry time (u64), the hashes  | empty                                                           |
"""

from typing import Any, Final

from tq import limits
from tq.errors import TqError
from tq.model import cbor
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import KEY_VALUE_UNCHANGED, KeyValueAction, KeyValuesExpire, KeyValuesUpdate
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

Row = list[Any]
"""A stored entry as ``[expiry time, log index, value]``, followed by its rank if it has one."""
VALUE_INDEX: Final = 2
RANK_INDEX: Final = 3
_INDEX_BYTES: Final = 100
"""A low estimate of the space for an entry's key, fields and expiry row."""
_FORECAST_MS_MAX: Final = 30 * limits.DAY_MS
"""The disk forecast counts an entry for at most this time, because entries that never expire would outgrow any disk."""


def apply_updates(ctx: ApplyContext, command: KeyValuesUpdate) -> list[int] | TqError:
    """Apply a batch of updates to the key-value store, and return one response for each update."""
    return [_apply_update(ctx, *item) for item in command.items]  # type: ignore[arg-type]  # Validated by ``decode``.


def remove(ctx: ApplyContext, key: str) -> bool:
    """Delete a key, and return whether it existed."""
    return read(ctx.txn, key) is not None and bool(_apply_update(ctx, KeyValueAction.REMOVE, key, None, 0))


def _apply_update(ctx: ApplyContext, action: int, key: str, body: Any, ttl_ms: int, *rank: int) -> int:
    """Apply one action to a key: set its value, remove it, renew its expiry, or count a member under it.

    ``body`` is the value to set, or the member to count. Counting returns the member's position in arrival order. The
    other actions return 1 if the key existed, and 0 otherwise.

    If the stored value has a higher ``rank``, nothing changes and the result is KEY_VALUE_UNCHANGED.
    """
    until_ms = ctx.time_ms + ttl_ms
    key_hash = keys.hash_key(key)
    existing = _read(ctx.txn, key_hash)
    # Both ranks are lists of at most one item. An empty list means no rank, and sorts first.
    if rank and existing is not None and existing[RANK_INDEX:] > list(rank):
        return KEY_VALUE_UNCHANGED
    # The broker uses this list to wake the clients that are waiting for the key to change.
    ctx.result.values_changed.append(key)
    match action:
        case KeyValueAction.SET:
            _write(ctx, key_hash, existing, until_ms, body, *rank)
        case KeyValueAction.REMOVE:
            if existing is not None:
                _remove(ctx, key_hash, existing)
        case KeyValueAction.RENEW:
            if existing is not None:
                _write(ctx, key_hash, existing, until_ms, *existing[VALUE_INDEX:])
        case _:
            return _count_member(ctx, key_hash, existing, until_ms, body)
    return int(existing is not None)


def _count_member(ctx: ApplyContext, key_hash: bytes, existing: Row | None, until_ms: int, member: str) -> int:
    """Count ``member`` in the counter that is stored under a key, and return its position in arrival order (from 1).

    A member is any string, such as the ID of a finished task in a Celery chord. Each member is counted only once, so a
    repeated member gets its original position, or 0 if the counter no longer exists. ``existing`` is the counter's
    current row, and ``until_ms`` is the expiry time.
    """
    member_hash = key_hash + keys.hash_key(member)
    member_row = _read(ctx.txn, member_hash)
    if member_row is not None:
        return 0 if existing is None else int(member_row[VALUE_INDEX])
    value = None if existing is None else existing[VALUE_INDEX]
    position = 1 + (value if isinstance(value, int) else 0)  # A key that holds bytes starts a new count.
    _write(ctx, key_hash, existing, until_ms, position)
    _write(ctx, member_hash, None, until_ms, position)
    return int(position)


def expire(ctx: ApplyContext, command: KeyValuesExpire) -> int:
    """Delete up to ``command.limit`` expired key-value entries, and return how many were deleted."""
    txn = ctx.txn
    expired = txn.scan(Table.KEYS, keys.KEY_VALUE_EXPIRIES, keys.key_value_expiry(ctx.time_ms + 1, b""), command.limit)
    is_old_format = ctx.state_format < replay_only.SMALL_SLICES_FORMAT
    for count, (expiry_key, _) in enumerate(expired):
        if ctx.is_read_budget_spent and not is_old_format:
            return count
        txn.delete(Table.KEYS, expiry_key)
        _expiry_ms, key_hash = keys.unpack_key_value_expiry(expiry_key)
        key = keys.KEY_VALUES + key_hash
        ctx.add_cost(len(txn.get(Table.KEYS, key) or b""))
        txn.delete(Table.KEYS, key)
    return len(expired)


def read(txn: ReadTxn, key: str) -> tuple[int, bytes] | None:
    """Return the log index of a key's last write and its value, or None. A counter's value is its count in ASCII."""
    row = _read(txn, keys.hash_key(key))
    if row is None:
        return None
    _expiry_ms, log_index, value, *_rank = row
    return log_index, value if value.__class__ is bytes else b"%d" % value


def next_expiry_ms(txn: ReadTxn) -> int | None:
    """Return the log time at which the next key-value entry expires, or None if there are no entries."""
    rows = txn.scan(Table.KEYS, keys.KEY_VALUE_EXPIRIES, keys.prefix_end(keys.KEY_VALUE_EXPIRIES), 1)
    if not rows:
        return None
    expiry_ms, _key_hash = keys.unpack_key_value_expiry(rows[0][0])
    return expiry_ms


def _read(txn: ReadTxn, key_hash: bytes) -> Row | None:
    raw = txn.get(Table.KEYS, keys.KEY_VALUES + key_hash)
    return None if raw is None else cbor.loads(raw)


def _write(ctx: ApplyContext, key_hash: bytes, existing: Row | None, until_ms: int, *value: object) -> None:
    """Store an entry and its expiry row in place of ``existing``. ``value`` may be followed by a rank."""
    if existing is not None:
        ctx.txn.delete(Table.KEYS, keys.key_value_expiry(existing[0], key_hash))
        ctx.result.key_value_byte_ms -= _measure_byte_ms(ctx, existing)
    row = [until_ms, ctx.index, *value]
    ctx.result.key_value_byte_ms += _measure_byte_ms(ctx, row)
    ctx.txn.put(Table.KEYS, keys.KEY_VALUES + key_hash, cbor.dumps(row))
    ctx.txn.put(Table.KEYS, keys.key_value_expiry(until_ms, key_hash), b"")


def _remove(ctx: ApplyContext, key_hash: bytes, existing: Row) -> None:
    """Delete a key's row (``existing``), and its entry in the index of expiry times. A row starts with that time."""
    ctx.txn.delete(Table.KEYS, keys.KEY_VALUES + key_hash)
    ctx.txn.delete(Table.KEYS, keys.key_value_expiry(existing[0], key_hash))
    ctx.result.key_value_byte_ms -= _measure_byte_ms(ctx, existing)


def _measure_byte_ms(ctx: ApplyContext, row: Row) -> int:
    """Return an entry's size multiplied by its remaining lifetime."""
    value = row[VALUE_INDEX]
    remaining_ms: int = min(max(0, row[0] - ctx.time_ms), _FORECAST_MS_MAX)
    return (_INDEX_BYTES + (len(value) if isinstance(value, bytes) else 0)) * remaining_ms
