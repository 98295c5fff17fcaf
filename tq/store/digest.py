"""Computes a digest of the replicated state.

The digest is equal on all nodes that have applied the same entries, regardless of the store implementation and of when
checkpoints were written. The store's own metadata is excluded.

It is a BLAKE2b-256 hash. Each table contributes the bytes 0, 0 and its number, which cannot start a row because keys
are never empty. Its rows follow in key order, each as a u16 key length, a u32 value length, the key and the value. All
numbers are big-endian.
"""

import hashlib
import struct
from collections.abc import Iterator
from operator import lt
from typing import Final

from tq.errors import DataDamaged
from tq.store.store import APPLIED_INDEX, STORE_FORMAT_KEY
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

DIGEST_BYTES: Final = 32
SCAN_ROWS: Final = 200
SCAN_ROWS_LARGE: Final = 4  # for tables whose rows can have megabytes, to limit memory use
LARGE_TABLES: Final = frozenset({Table.SPECS, Table.RESULTS})

_ROW: Final = struct.Struct(">HI")


def is_replicated_row(table: Table, key: bytes) -> bool:
    """Return whether the row is the same on every node that has applied the same entries.

    Only the META table has rows that can differ: the node's applied index and its storage format.
    """
    return table is not Table.META or key not in (APPLIED_INDEX, STORE_FORMAT_KEY)


def state_digest(txn: ReadTxn) -> bytes:
    """Return a 32-byte hash of the replicated state. This reads every row of every table."""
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
    """Yield a table's replicated rows in key order, in small batches. Raises DataDamaged if keys are out of order."""
    limit = SCAN_ROWS_LARGE if table in LARGE_TABLES else SCAN_ROWS
    start = b""
    while rows := txn.scan(table, start, None, limit):
        keys = [row[0] for row in rows]
        if keys[0] < start or not all(map(lt, keys, keys[1:], strict=False)):
            raise DataDamaged(
                f"the store is corrupt: the keys of table {table.name} are out of order. Use another copy of the data"
            )
        start = keys[-1] + b"\0"
        yield [row for row in rows if is_replicated_row(table, row[0])] if table is Table.META else rows
