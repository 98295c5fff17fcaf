"""Unique keys that are held for a time: from the submit of the first task that has one, whatever becomes of it.

The row of a key has the task's id and the time until which it is held. It is over
by log time; the timer only cleans up.
"""

from __future__ import annotations

from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Timer
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def find_holder(txn: ReadTxn, key: str, now_ms: int) -> bytes | None:
    row = txn.get(Table.KEYS, keys.unique_ttl(_key_id(key)))
    return None if row is None or keys.unpack_u64(row[16:]) <= now_ms else row[:16]


def hold(entry: ApplyContext, key: str, task: bytes, for_ms: int) -> None:
    until_ms = entry.time_ms + for_ms
    entry.txn.put(Table.KEYS, keys.unique_ttl(_key_id(key)), task + keys.pack_u64(until_ms))
    entry.txn.put(Table.TIMERS, keys.timer(Timer.UNIQUE, until_ms, _key_id(key)), b"")


def on_timer(entry: ApplyContext, id: bytes) -> None:
    """Another task may hold the unique key by now."""
    row = entry.txn.get(Table.KEYS, keys.unique_ttl(id))
    if row is not None and keys.unpack_u64(row[16:]) <= entry.time_ms:
        entry.txn.delete(Table.KEYS, keys.unique_ttl(id))


def _key_id(key: str) -> bytes:
    return keys.hash_key(key)[:16]
