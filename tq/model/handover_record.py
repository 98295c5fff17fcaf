"""The step record with which a run that continues as new lists the IDs that it passes to the next run.

The broker cannot read a task's arguments, so the worker ends the history with this record. The broker then keeps the
listed items (``tq/statemachine/durable/earlier_runs.py``). The record has hashes instead of IDs, because an argument
that looks like an ID can be a secret.

The row is a PASSED row without keys (``step_record.py``), followed by the hashes. Replays of every release ignore it.
"""

from bisect import bisect_left
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from tq.model import cbor
from tq.model.step_record import Kind

HASH_BYTES: Final = 8
IDS_MAX: Final = 100_000
_KIND_BYTE: Final = cbor.dumps(int(Kind.PASSED))


def hash_id(id: bytes) -> bytes:
    return blake2b(id, digest_size=HASH_BYTES).digest()


def encode(ids: Iterable[bytes]) -> bytes:
    return cbor.dumps([int(Kind.PASSED), b"", "", 0, [], b"".join(sorted(map(hash_id, ids)))])


def read_hashes(row: bytes) -> bytes:
    """Return the sorted and concatenated hashes in a handover record, or nothing for any other row."""
    if row[1:2] != _KIND_BYTE or len(row) > 2 * IDS_MAX * HASH_BYTES:  # The first byte is the array's header.
        return b""
    try:
        fields = cbor.loads(row)
    except ValueError:
        return b""
    match fields:
        case [_kind, _key, _name, _ms, _keys, bytes(hashes), *_]:
            return hashes
        case _:
            return b""


def contains(hashes: bytes, id: bytes) -> bool:
    """Return whether the result of ``read_hashes`` lists this ID."""
    if not hashes:
        return False
    wanted = hash_id(id)
    offsets = range(0, len(hashes), HASH_BYTES)
    offset = HASH_BYTES * bisect_left(offsets, wanted, key=lambda start: hashes[start : start + HASH_BYTES])
    return hashes[offset : offset + HASH_BYTES] == wanted
