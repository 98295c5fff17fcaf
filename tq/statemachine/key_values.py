"""NOTES_CHANGE, NOTES_EXPIRE: values under keys, each for a time. For programs that have tq as their broker, and
results to keep.

A note is replaced as a whole, and has the index of the entry that wrote it last, so that somebody can wait for a later
one. A key may also *count* members: each gets its place, the same one when it comes again. So whoever gets the place
that was waited for knows that all are there, however often one of them was repeated.

Who writes a note may give it a *rank*: then it stays as it is where one of a higher rank stands already. So of writers
that know nothing of each other the one with the most to say is heard, whoever comes last.

| KEYS | |
|---|---|
| "yn", hash of the key | CBOR [time of its end, index, value or number of members, and its rank, if it has one] |
| "yn", hash of the key, hash of a member | the same, with its place: it stays known when the key is gone |
| "yt", time of its end u64, what stands behind "yn" | empty |
"""

from __future__ import annotations

from typing import Any, Final

from tq.errors import TqError
from tq.model import cbor
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import NOTE_UNCHANGED, NoteAction, NotesChange, NotesExpire
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

Row = list[Any]
"""Time of its end, index, value; of one with a rank, that."""
RANK_INDEX: Final = 3


def apply_changes(entry: ApplyContext, command: NotesChange) -> list[int] | TqError:
    return [_apply_change(entry, *item) for item in command.items]  # type: ignore[arg-type]  # checked where it was decoded


def _apply_change(entry: ApplyContext, what: int, key: str, body: Any, ttl_ms: int, *rank: int) -> int:
    until_ms = entry.time_ms + ttl_ms
    name = keys.hash_key(key)
    known = _read(entry.txn, name)
    if rank and known is not None and known[RANK_INDEX:] > list(rank):
        return NOTE_UNCHANGED
    entry.values_changed.append(key)
    match what:
        case NoteAction.SET:
            _write(entry, name, known, until_ms, body, *rank)
        case NoteAction.REMOVE:
            if known is not None:
                _remove(entry.txn, name, known)
        case NoteAction.KEEP:
            if known is not None:
                _write(entry, name, known, until_ms, *known[2:])
        case _:
            return _count_member(entry, name, known, until_ms, body)
    return int(known is not None)


def _count_member(entry: ApplyContext, name: bytes, known: Row | None, until_ms: int, member: str) -> int:
    """The place of the member, from 1; 0: all of this is over."""
    own = name + keys.hash_key(member)
    counted = _read(entry.txn, own)
    if counted is not None:
        return 0 if known is None else int(counted[2])
    place = 1 + (known[2] if known is not None and known[2].__class__ is int else 0)
    _write(entry, name, known, until_ms, place)
    _write(entry, own, None, until_ms, place)
    return int(place)


def expire(entry: ApplyContext, command: NotesExpire) -> int:
    """Leader: remove those whose time is over. Answer: how many."""
    txn = entry.txn
    due = txn.scan(Table.KEYS, keys.KEY_VALUE_EXPIRIES, keys.key_value_expiry(entry.time_ms + 1, b""), command.limit)
    for row, _ in due:
        txn.delete(Table.KEYS, row)
        txn.delete(Table.KEYS, keys.KEY_VALUES + row[len(keys.KEY_VALUE_EXPIRIES) + keys.U64.size :])
    return len(due)


def read(txn: ReadTxn, key: str) -> tuple[int, bytes] | None:
    """The index at which it was written last, and its value; of one that counts, the number."""
    row = _read(txn, keys.hash_key(key))
    if row is None:
        return None
    return row[1], row[2] if row[2].__class__ is bytes else b"%d" % row[2]


def next_expiry_ms(txn: ReadTxn) -> int | None:
    rows = txn.scan(Table.KEYS, keys.KEY_VALUE_EXPIRIES, keys.prefix_end(keys.KEY_VALUE_EXPIRIES), 1)
    return int(keys.U64.unpack_from(rows[0][0], len(keys.KEY_VALUE_EXPIRIES))[0]) if rows else None


def _read(txn: ReadTxn, name: bytes) -> Row | None:
    raw = txn.get(Table.KEYS, keys.KEY_VALUES + name)
    return None if raw is None else cbor.loads(raw)


def _write(entry: ApplyContext, name: bytes, known: Row | None, until_ms: int, *value: object) -> None:
    if known is not None:
        entry.txn.delete(Table.KEYS, keys.key_value_expiry(known[0], name))
    entry.txn.put(Table.KEYS, keys.KEY_VALUES + name, cbor.dumps([until_ms, entry.index, *value]))
    entry.txn.put(Table.KEYS, keys.key_value_expiry(until_ms, name), b"")


def _remove(txn: Txn, name: bytes, known: Row) -> None:
    txn.delete(Table.KEYS, keys.KEY_VALUES + name)
    txn.delete(Table.KEYS, keys.key_value_expiry(known[0], name))
