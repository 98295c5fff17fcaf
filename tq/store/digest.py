"""The fingerprint of a state: equal on all nodes that have applied the same entries, whatever keeps the tables and
whenever it was checkpointed. What belongs to one node, or to the store's own housekeeping, has no part in it.

It is BLAKE2b-256 over, for each table, the bytes 0, 0, table (a row's key is never empty) and its rows in the order of
their keys: key length u16, value length u32, key, value, all numbers big-endian.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator
from operator import lt
from typing import Final

from tq.errors import DataDamaged
from tq.store.store import APPLIED_INDEX, LOCAL_PREFIX, STORE_FORMAT_KEY
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

DIGEST_BYTES: Final = 32
SCAN_ROWS: Final = 200
SCAN_ROWS_LARGE: Final = 4  # of tables whose rows can have megabytes: bounds the memory
LARGE_TABLES: Final = frozenset({Table.SPECS, Table.RESULTS})

_ROW: Final = struct.Struct(">HI")


def is_replicated_row(table: Table, key: bytes) -> bool:
    """Whether the row is the same on every node that has applied the same entries."""
    return table is not Table.META or not (key in (APPLIED_INDEX, STORE_FORMAT_KEY) or key.startswith(LOCAL_PREFIX))


def state_digest(txn: ReadTxn) -> bytes:
    """32 bytes that are equal exactly where the state is. Reads everything."""
    hasher, pack = hashlib.blake2b(digest_size=DIGEST_BYTES), _ROW.pack
    for table in Table:
        hasher.update(bytes((0, 0, table)))
        for rows in state_rows(txn, table):
            pieces: list[bytes] = []
            for key, value in rows:
                pieces += (pack(len(key), len(value)), key, value)
            hasher.update(b"".join(pieces))
    return hasher.digest()


def state_rows(txn: ReadTxn, table: Table) -> Iterator[list[Pair]]:
    """A few at a time. Raises DataDamaged."""
    limit = SCAN_ROWS_LARGE if table in LARGE_TABLES else SCAN_ROWS
    start = b""
    while rows := txn.scan(table, start, None, limit):
        keys = [row[0] for row in rows]
        if keys[0] < start or not all(map(lt, keys, keys[1:])):
            raise DataDamaged(
                f"the store is corrupt: the keys of table {table.name} are out of order. Use another copy of the data"
            )
        start = keys[-1] + b"\0"
        yield [row for row in rows if is_replicated_row(table, row[0])] if table is Table.META else rows
