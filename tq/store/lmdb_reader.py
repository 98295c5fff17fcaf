"""Reads the intact rows of a store that may be corrupt, and lists the others.

The reader takes no lock and changes no file. It selects the commit from which a broker would start.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import chain, islice, pairwise
from typing import Final

import attrs
from crc32c import crc32c

from tq.store import lmdb_file, lmdb_sync
from tq.store.lmdb_pages import Pages, find_headers
from tq.store.lmdb_rows import VALID_CRC, WITHOUT_CHECKSUM, split_batches
from tq.store.store import APPLIED_INDEX, STORE_FORMAT_KEY, unpack_index
from tq.store.tables import Table
from tq.store.txn import Pair
from tq.system import RealDisk

CORRECTABLE_BYTES_MAX: Final = 512
"""Up to this size, other corruption looks like one flipped bit with a probability of less than one in a million."""


@attrs.frozen
class Damage:
    """Rows that are lost, or one row whose checksum has identified a flipped bit, so that it is corrected."""

    table: Table
    description: str
    is_corrected: bool = False

    def __str__(self) -> str:
        return f"table {self.table.name}: {self.description}"


class StoreReader:
    """One commit of a store.

    Attributes:
        meta: The rows of the META table.
        applied_index: The last log entry that the commit contains.
        damage: What ``read_rows`` has found so far.
    """

    def __init__(self, pages: Pages, path: str) -> None:
        self.path = path
        self.damage: list[Damage] = []
        self._pages = pages
        self._trees = pages.list_tables()
        self.has_checksums = any(row and _is_valid(Table.META, row) for row in self._read_stored(Table.META))
        self.meta = dict(self._read_table(Table.META))
        if lost := [damage for damage in self.damage if not damage.is_corrected]:
            raise lmdb_file.build_corruption_error(path, str(lost[0]))
        lmdb_file.check_format(self.meta.get(STORE_FORMAT_KEY), path)
        self.applied_index = unpack_index(self.meta.get(APPLIED_INDEX))

    def measure(self) -> tuple[int, int, Counter[str]]:
        """Return ``file_bytes``, ``used_bytes`` and ``rows``, as in ``StoreStatistics``."""
        rows = Counter({name.decode(errors="replace"): tree.row_count for name, tree in self._trees.items()})
        return self._pages.file_bytes, sum(map(self._pages.measure, self._trees.values())), rows

    def read_rows(self) -> Iterator[tuple[Table, list[Pair]]]:
        """Yield the intact rows in batches and in key order, without their checksums. Raises OSError."""
        self.damage.clear()
        for table in Table:
            for rows in split_batches(self._read_table(table)):
                yield table, rows

    def _read_table(self, table: Table) -> Iterator[Pair]:
        previous, has_gap, count = b"", False, 0
        for row in _drop_unordered(row and self._verify(table, row) for row in self._read_stored(table)):
            if row is not None:
                if has_gap:
                    self._record_gap(table, previous, row[0])
                yield row
                previous = row[0]
                count += 1
            has_gap = row is None
        if has_gap:
            self._record_gap(table, previous, b"")
        tree = self._trees.get(lmdb_file.table_name(table))
        if tree is None or tree.row_count != count:
            total = "an unknown number of" if tree is None else f"{tree.row_count:,}"
            self.damage.append(Damage(table, f"{count:,} of {total} rows are intact"))

    def _record_gap(self, table: Table, after: bytes, before: bytes) -> None:
        text = f"the rows between {after.hex() or 'the start'} and {before.hex() or 'the end'} are unreadable"
        self.damage.append(Damage(table, text))

    def _read_stored(self, table: Table) -> Iterator[Pair | None]:
        tree = self._trees.get(lmdb_file.table_name(table))
        leaves: list[int | None] = [None] if tree is None else list(self._pages.list_leaves(tree))
        if None in leaves and len(found := self._find_leaves(table)) > len(leaves) - leaves.count(None):
            leaves = [*found]
        for number in leaves:
            yield from self._pages.read_leaf(number)

    def _find_leaves(self, table: Table) -> list[int]:
        """Find a table's leaves by their checksums, in key order, because a page that refers to them is lost."""
        by_key = {}
        for number in self._pages.list_used_pages():
            rows = islice(self._pages.read_leaf(number), 2)  # One of them may be corrupt.
            if valid := [row for row in rows if row and _is_valid(table, row)]:
                by_key[valid[0][0]] = number
        return [by_key[key] for key in sorted(by_key)]

    def _verify(self, table: Table, row: Pair) -> Pair | None:
        """Return a stored row without its checksum, or None if it is corrupt."""
        key, stored = row
        if not self.has_checksums or (table is Table.META and key == STORE_FORMAT_KEY):
            return row
        if not _is_valid(table, row):
            data = _correct_bit(table, key + stored)
            if data is None:
                self.damage.append(Damage(table, f"row {key.hex()} does not match its checksum"))
                return None
            key, stored = data[: len(key)], data[len(key) :]
            self.damage.append(Damage(table, f"row {key.hex()} has one flipped bit", is_corrected=True))
        return key, stored[WITHOUT_CHECKSUM]


@contextmanager
def open_reader(disk: RealDisk, directory: str) -> Iterator[StoreReader]:
    """Open a store for reading. Raises DataDamaged if its META table is unreadable, Unsupported or OSError.

    A running broker can reuse pages while they are read, which looks like corruption.
    """
    name = f"{directory}/{lmdb_file.FILE_NAME}"
    with closing(lmdb_file.open_file(disk, name)) as file:
        headers = find_headers(file)
        if not headers:
            raise lmdb_file.build_corruption_error(disk.real_path(name), "the file has no valid LMDB header")
        header = headers[0] if lmdb_sync.is_last_synced(disk, directory, headers[0]) else headers[-1]
        yield StoreReader(Pages(file, header), disk.real_path(name))


def _is_valid(table: Table, row: Pair) -> bool:
    return crc32c(row[0] + row[1], table) == VALID_CRC


def _correct_bit(table: Table, data: bytes) -> bytes | None:
    """Return the valid row that differs from ``data`` in one bit, or None."""
    if len(data) <= CORRECTABLE_BYTES_MAX:
        candidate = bytearray(data)
        for position, byte in enumerate(data):
            for bit in range(8):
                candidate[position] = byte ^ 1 << bit
                if crc32c(candidate, table) == VALID_CRC:
                    return bytes(candidate)
            candidate[position] = byte
    return None


def _drop_unordered(rows: Iterable[Pair | None]) -> Iterator[Pair | None]:
    """Replace rows that are out of order with None. Looking ahead keeps one high key from displacing all later rows."""
    previous = b""
    for row, following in pairwise(chain(rows, [None])):
        if row is None or row[0] <= previous or (following is not None and previous < following[0] < row[0]):
            yield None
        else:
            yield row
            previous = row[0]
