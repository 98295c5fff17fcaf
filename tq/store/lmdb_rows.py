"""Row checksums, and the verification of whole tables.

In store format 2, a stored value ends with the little-endian CRC-32C of the row's key and value. The table's number is
the CRC's initial value, so a page that appears in the wrong table fails too. Only the row with the format number has no
checksum, because every release must be able to read it.

A checksum cannot show that a row is missing. ``read_table`` therefore also checks the order and the number of the rows,
and that a search finds each one. Those checks apply to format 1 as well.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from typing import Any, Final, TypeAlias

import lmdb
from crc32c import crc32c

from tq.store.store import STORE_FORMAT, STORE_FORMAT_KEY
from tq.store.tables import Table
from tq.store.txn import Pair

Database: TypeAlias = Any  # The lmdb package has no public name for the type of a table's handle.

VALID_CRC: Final = 0x48674BC7
"""The CRC-32C of any data that is followed by its own CRC-32C."""
WITHOUT_CHECKSUM: Final = slice(None, -4)
FORMAT_ROW: Final = (STORE_FORMAT_KEY, STORE_FORMAT.to_bytes(4, "big"))
pack_checksum: Final = Struct("<I").pack


def has_checksums(txn: lmdb.Transaction[bytes], meta: Database) -> bool:
    return bool(txn.get(STORE_FORMAT_KEY, db=meta) == FORMAT_ROW[1])


def add_checksums(table: Table, rows: Iterable[Pair]) -> list[Pair]:
    """Return the rows as format 2 stores them."""
    stored = [(key, value + pack_checksum(crc32c(key + value, table))) for key, value in rows]
    return [FORMAT_ROW if row[0] == STORE_FORMAT_KEY else row for row in stored] if table is Table.META else stored


def strip_checksum(table: Table, key: bytes, stored: bytes) -> bytes:
    """Return the value of a row in format 2. Raises ``lmdb.CorruptedError`` if its checksum does not match."""
    if crc32c(key + stored, table) == VALID_CRC:
        return stored[WITHOUT_CHECKSUM]
    if table is Table.META and key == STORE_FORMAT_KEY:
        return stored
    raise lmdb.CorruptedError(f"row {key[:64].hex()} of table {table.name} does not match its checksum")


def build_order_error(table: Table) -> lmdb.CorruptedError:
    return lmdb.CorruptedError(f"the keys of table {table.name} are out of order")


def read_table(txn: lmdb.Transaction[bytes], databases: Sequence[Database], table: Table) -> Iterator[Pair]:
    """Yield a table's rows in order and without their checksums. Raises ``lmdb.Error`` at the first corruption."""
    database, is_checked = databases[table], has_checksums(txn, databases[Table.META])
    previous, count = b"", 0
    for key in txn.cursor(database).iternext(values=False):
        # Iteration ignores the keys in the tree's inner pages, so only a search shows that they are intact.
        if key <= previous or (stored := txn.get(key, None, database)) is None:
            raise build_order_error(table)
        yield key, strip_checksum(table, key, stored) if is_checked else stored
        previous = key
        count += 1
    if count != (expected := txn.stat(database)["entries"]):
        raise lmdb.CorruptedError(f"table {table.name} has {count} rows instead of {expected}")


def split_batches(rows: Iterable[Pair], *, rows_max: int = 1_000, bytes_max: int = 4 << 20) -> Iterator[list[Pair]]:
    """Group rows into batches that take about a millisecond to read."""
    batch: list[Pair] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row[1])
        if size >= bytes_max or len(batch) == rows_max:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
