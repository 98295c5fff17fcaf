"""Row checksums, and the verification of whole tables.

In store format 2, a stored value ends with the little-endian CRC-32C of the row's key and value. The table's number is
the CRC's initial value, so a page that appears in the wrong table fails too. Only the row with the format number has no
checksum, because every release must be able to read it.

A checksum cannot show that a row is missing. ``read_batches`` therefore also checks the rows' order and number,
and that a search finds each one. Those checks apply to format 1 as well.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, repeat
from operator import add
from struct import Struct
from typing import Any, Final, NamedTuple

import lmdb
from crc32c import crc32c

from tq.store.store import STORE_FORMAT, STORE_FORMAT_KEY
from tq.store.tables import Table
from tq.store.txn import Pair

type Database = Any  # The lmdb package has no public name for the type of a table's handle.

VALID_CRC: Final = 0x48674BC7
"""The CRC-32C of any data that is followed by its own CRC-32C."""
WITHOUT_CHECKSUM: Final = slice(None, -4)
FORMAT_ROW: Final = (STORE_FORMAT_KEY, STORE_FORMAT.to_bytes(4, "big"))
pack_checksum: Final = Struct("<I").pack
BATCH_ROWS_MAX: Final = 2_000
BATCH_BYTES_MAX: Final = 4 << 20


class Batch(NamedTuple):
    """Adjacent rows as they are stored, and their total size."""

    table: Table
    keys: list[bytes]
    values: list[bytes]
    size: int
    has_checksums: bool

    def to_rows(self) -> list[Pair]:
        """Return the rows without their checksums."""
        rows = list(zip(self.keys, self.values, strict=True))
        return strip_checksums(self.table, rows) if self.has_checksums else rows


def has_checksums(txn: lmdb.Transaction[bytes], meta: Database) -> bool:
    return bool(txn.get(STORE_FORMAT_KEY, db=meta) == FORMAT_ROW[1])


def read_meta(txn: lmdb.Transaction[bytes], meta: Database, key: bytes) -> bytes | None:
    """Return a row of the META table in either store format. Raises ``lmdb.Error``."""
    stored = txn.get(key, db=meta)
    return strip_checksum(Table.META, key, stored) if stored is not None and has_checksums(txn, meta) else stored


def append_checksums(table: Table, keys: Sequence[bytes], values: Sequence[bytes]) -> list[bytes]:
    """Return the values as format 2 stores them."""
    checksums = map(crc32c, map(add, keys, values, strict=False), repeat(int(table)))
    stored: list[bytes] = list(map(add, values, map(pack_checksum, checksums), strict=False))
    if table is Table.META and STORE_FORMAT_KEY in keys:
        stored[keys.index(STORE_FORMAT_KEY)] = FORMAT_ROW[1]
    return stored


def add_checksums(table: Table, rows: Sequence[Pair]) -> Iterable[Pair]:
    """Return the rows as format 2 stores them."""
    keys = [key for key, _value in rows]
    return zip(keys, append_checksums(table, keys, [value for _key, value in rows]), strict=True)


def strip_checksum(table: Table, key: bytes, stored: bytes) -> bytes:
    """Return the value of a row in format 2. Raises ``lmdb.CorruptedError`` if its checksum does not match."""
    if crc32c(key + stored, table) == VALID_CRC:
        return stored[WITHOUT_CHECKSUM]
    if table is Table.META and key == STORE_FORMAT_KEY:
        return stored
    raise lmdb.CorruptedError(f"row {key[:64].hex()} of table {table.name} does not match its checksum")


def strip_checksums(table: Table, rows: list[Pair]) -> list[Pair]:
    """Apply ``strip_checksum`` to many rows, without a call for each valid one."""
    return [
        (key, value[WITHOUT_CHECKSUM] if crc32c(key + value, table) == VALID_CRC else strip_checksum(table, key, value))
        for key, value in rows
    ]


def build_order_error(table: Table) -> lmdb.CorruptedError:
    return lmdb.CorruptedError(f"the keys of table {table.name} are out of order")


def read_batches(txn: lmdb.Transaction[bytes], databases: Sequence[Database], table: Table) -> Iterator[Batch]:
    """Yield a table's rows in order, in verified batches. Raises ``lmdb.Error`` at the first corruption."""
    database, is_checked = databases[table], has_checksums(txn, databases[Table.META])
    remaining, get = txn.cursor(database).iternext(values=False), txn.get
    previous, count = b"", 0
    while True:
        keys, values, size = [], [], 0
        for key in islice(remaining, BATCH_ROWS_MAX):
            # Iteration ignores the keys in the tree's inner pages, so only a search shows that they are intact.
            if key <= previous or (stored := get(key, None, database)) is None:
                raise build_order_error(table)
            if crc32c(row := key + stored, table) != VALID_CRC and is_checked:
                strip_checksum(table, key, stored)
            keys.append(previous := key)
            values.append(stored)
            if (size := size + len(row)) >= BATCH_BYTES_MAX:
                break
        if not keys:
            break
        count += len(keys)
        yield Batch(table, keys, values, size, is_checked)
    if count != (expected := txn.stat(database)["entries"]):
        raise lmdb.CorruptedError(f"table {table.name} has {count} rows instead of {expected}")


def split_batches(rows: Iterable[Pair]) -> Iterator[list[Pair]]:
    """Group rows into batches that take about a millisecond to read."""
    batch: list[Pair] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row[1])
        if size >= BATCH_BYTES_MAX or len(batch) == BATCH_ROWS_MAX:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
