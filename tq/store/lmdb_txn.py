"""The LMDB store's write transaction, which adds and verifies the row checksums of ``lmdb_rows.py``.

A corrupt key hides its row, and can misdirect the search for another row. In both cases, the binary search ends next to
the corrupt row. An operation that finds no row, or the end of a range, therefore verifies the rows on both sides. So
does an insertion, because a new row could separate the corrupt one from the place where later searches end.

Features that are rarely used still look for their rows, so most of those searches end in a few gaps. A verified gap is
remembered until the next insertion into its table.

Each table has one cursor that lasts as long as the transaction, which is a third faster than the transaction's own
methods. Scans can share it, because they finish before any other call moves it. The frequent reads test a
checksum inline, and call ``strip_checksum`` only if it does not match.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn

import lmdb
from crc32c import crc32c

from tq import limits
from tq.store import lmdb_rows
from tq.store.lmdb_rows import VALID_CRC, WITHOUT_CHECKSUM, Database, build_order_error, pack_checksum, strip_checksum
from tq.store.store import KEY_BYTES_MAX, BadKey
from tq.store.tables import Table
from tq.store.txn import Pair

ROW_OVERHEAD_BYTES: Final = 32  # per change, for the estimate of dirty bytes
LARGE_ROW_BYTES: Final = 4 * limits.KIB
LARGE_NEIGHBOURS_MAX: Final = 1_024
GAPS_MAX: Final = 64  # Per table.
_END: Final = b"\xff" * (KEY_BYTES_MAX + 1)  # It follows every key.


class LmdbTxn:
    """The store's write transaction. It caches the bound methods of each table's cursor, indexed by table number."""

    def __init__(self, fail_store: Callable[[lmdb.Error], NoReturn]) -> None:
        self._fail_store = fail_store
        self._previous_key = b""
        self.has_checksums = False
        # The large rows whose keys were verified, so that frequent searches next to one do not read it every time.
        self._large_neighbours: set[tuple[Table, bytes]] = set()
        # An estimate of how much the next commit must write.
        self.dirty_bytes = 0

    def rebind(self, txn: Any, databases: list[Database]) -> None:
        """Attach this long-lived object to a new LMDB transaction, and open one cursor for each table.

        The cursors' ``get`` and ``put`` methods are cached to save an attribute lookup on every access.
        """
        cursors = [txn.cursor(database) for database in databases]
        self._inner = txn
        self._databases = databases
        self._cursors = cursors
        self._gets = [cursor.get for cursor in cursors]
        self._puts = [cursor.put for cursor in cursors]
        # The sorted bounds of each table's known gaps. The keys in (bounds[2n], bounds[2n + 1]) are absent.
        self._gaps: list[list[bytes]] = [[] for _ in Table]
        self.has_checksums = lmdb_rows.has_checksums(txn, databases[Table.META])
        self.dirty_bytes = 0

    def add_checksums(self) -> None:
        """Rewrite every row in format 2, as part of this transaction."""
        try:
            batches = [
                batch for table in Table for batch in lmdb_rows.read_batches(self._inner, self._databases, table)
            ]
        except lmdb.Error as error:
            self._fail_store(error)
        for batch in batches:
            self.put_many(batch.table, lmdb_rows.add_checksums(batch.table, batch.to_rows()))
        self.has_checksums = True

    def get(self, table: Table, key: bytes) -> bytes | None:
        try:
            value: bytes | None = self._gets[table](key)
            if not self.has_checksums:
                return value
            if value is None:
                self._verify_gap(table, key)
                return None
            is_valid = crc32c(key + value, table) == VALID_CRC
            return value[WITHOUT_CHECKSUM] if is_valid else strip_checksum(table, key, value)
        except lmdb.Error as error:
            self._fail(error, table, key)

    def get_many(self, table: Table, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        keys = list(keys)
        try:
            rows = self._cursors[table].getmulti(keys)
            if not self.has_checksums:
                return dict(rows)
            values = {
                key: value[WITHOUT_CHECKSUM]
                if crc32c(key + value, table) == VALID_CRC
                else strip_checksum(table, key, value)
                for key, value in rows
            }
            if len(rows) < len(keys):
                self._verify_absent(table, [key for key in keys if key not in values] if values else keys)
            return values
        except lmdb.Error as error:
            self._fail(error, table, b"")

    def first(self, table: Table, start: bytes, stop: bytes) -> Pair | None:
        """Return the first (key, value) with ``start <= key < stop``, or None."""
        cursor = self._cursors[table]
        try:
            if not self._seek_within(table, start, stop):
                return None
            key: bytes = cursor.key()
            return key, strip_checksum(table, key, cursor.value()) if self.has_checksums else cursor.value()
        except lmdb.Error as error:
            self._fail(error, table, start)

    def scan(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        """Return up to ``limit`` rows with ``start <= key < stop`` in ascending order. ``stop`` may be None.

        A key below ``start`` proves corruption, and fails the store so that no loop runs forever.
        """
        cursor = self._cursors[table]
        rows: list[Pair] = []
        try:
            if limit <= 0 or not self._seek_within(table, start, _END if stop is None else stop):
                return rows
            for pair in cursor.iternext():
                if stop is not None and pair[0] >= stop:
                    self._verify_neighbour(table)
                    break
                rows.append(pair)
                if len(rows) == limit:
                    break
            if rows and rows[-1][0] < start:
                raise build_order_error(table)
            return lmdb_rows.strip_checksums(table, rows) if self.has_checksums else rows
        except lmdb.Error as error:
            self._fail(error, table, start)

    def scan_back(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        """Return up to ``limit`` rows with ``start <= key < stop`` in descending order. ``stop`` may be None.

        A key at or above ``stop`` proves corruption, and fails the store.
        """
        cursor = self._cursors[table]
        rows: list[Pair] = []
        try:
            if limit <= 0:
                return rows
            # Position the cursor on the last key below stop.
            at_or_above = stop is not None and self._seek(table, stop)
            if at_or_above:
                self._verify_neighbour(table)
            if not (cursor.prev() if at_or_above else cursor.last()):
                return rows
            for pair in cursor.iterprev():
                if pair[0] < start:
                    self._verify_neighbour(table)
                    break
                rows.append(pair)
                if len(rows) == limit:
                    break
            if rows and stop is not None and rows[-1][0] >= stop:
                raise build_order_error(table)
            return lmdb_rows.strip_checksums(table, rows) if self.has_checksums else rows
        except lmdb.Error as error:
            self._fail(error, table, start)

    def count(self, table: Table) -> int:
        """Return the number of rows in a table. The key ``?`` is only a placeholder for error reporting."""
        try:
            entries: int = self._inner.stat(self._databases[table])["entries"]
            return entries
        except lmdb.Error as error:
            self._fail(error, table, b"?")

    def _fail(self, error: lmdb.Error, table: Table, key: bytes) -> NoReturn:
        """Raise BadKey if LMDB rejected the key's length. The store translates and raises any other error."""
        if isinstance(error, lmdb.BadValsizeError):
            raise BadKey(table, key) from error
        self._fail_store(error)

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        """Write a row, and add its size to the estimate of how much the next commit must write."""
        put = self._puts[table]
        self._gaps[table].clear()
        try:
            if not self.has_checksums:
                put(key, value)
            elif put(key, stored := value + pack_checksum(crc32c(key + value, table)), overwrite=False):
                self._verify_inserted(table, [key])
            else:
                put(key, stored)
        except lmdb.Error as error:
            self._fail(error, table, key)
        self.dirty_bytes += len(value) + ROW_OVERHEAD_BYTES

    def put_many(self, table: Table, pairs: Iterable[Pair]) -> None:
        """Write several rows, and add their sizes to the estimate of how much the next commit must write."""
        rows = dict(pairs)
        self._gaps[table].clear()
        try:
            if not self.has_checksums:
                self._cursors[table].putmulti(rows.items())
            elif rows:
                cursor, keys = self._cursors[table], sorted(rows)
                stored = lmdb_rows.append_checksums(table, keys, list(map(rows.__getitem__, keys)))
                inside = bisect_right(keys, self._verify_neighbour(table)) if cursor.last() else 0
                if inside:
                    self._put_inside(table, keys[:inside], stored[:inside])
                if inside < len(keys):
                    self._append(table, keys[inside:], stored[inside:])
        except lmdb.Error as error:
            self._fail(error, table, b"")
        self.dirty_bytes += sum(map(len, rows.values())) + len(rows) * ROW_OVERHEAD_BYTES

    def _put_inside(self, table: Table, keys: list[bytes], stored: list[bytes]) -> None:
        """Insert or replace rows that do not follow the table's last row. ``keys`` must ascend."""
        cursor, row_count = self._cursors[table], self.count(table)
        cursor.putmulti(zip(keys, stored, strict=True))
        if added := self.count(table) - row_count:
            self._verify_inserted(table, keys)
            # A misdirected replacement adds a second row with the same key, and leaves the old value.
            if added < len(keys) and list(map(cursor.get, keys)) != stored:
                raise build_order_error(table)

    def _append(self, table: Table, keys: list[bytes], stored: list[bytes]) -> None:
        """Add rows after the table's verified last row. That needs no search, so nothing can misdirect it."""
        cursor = self._cursors[table]
        _consumed, added = cursor.putmulti(zip(keys, stored, strict=True), append=True)
        if added < len(keys) or not cursor.set_key(keys[0]):
            raise build_order_error(table)

    def delete(self, table: Table, key: bytes) -> bool:
        """Delete a row, and return whether it existed."""
        cursor = self._cursors[table]
        try:
            if not cursor.set_key(key):
                if self.has_checksums:
                    self._verify_gap(table, key)
                return False
            cursor.delete()
        except lmdb.Error as error:
            self._fail(error, table, key)
        self.dirty_bytes += ROW_OVERHEAD_BYTES
        return True

    def delete_many(self, table: Table, keys: Iterable[bytes]) -> int:
        """Delete the rows with these keys, and return how many existed."""
        cursor = self._cursors[table]
        current_key, set_key, delete = cursor.key, cursor.set_key, cursor.delete
        deleted = 0
        absent = []
        key = b""
        try:
            for key in keys:
                # A deletion moves the cursor to the next row, so consecutive keys need only one search.
                # A cursor without a position reports the empty key, which therefore never counts as a match.
                if (current_key() == key and key != b"") or set_key(key):
                    delete()
                    deleted += 1
                else:
                    absent.append(key)
            if absent and self.has_checksums:
                self._verify_absent(table, absent)
        except lmdb.Error as error:
            self._fail(error, table, key)
        self.dirty_bytes += deleted * ROW_OVERHEAD_BYTES
        return deleted

    def _seek_within(self, table: Table, start: bytes, stop: bytes) -> bool:
        """Move the cursor to the first row with ``start <= key < stop``, and return whether there is one."""
        bounds = self._gaps[table]
        if (position := bisect_left(bounds, start)) & 1 and stop <= bounds[position]:
            return False
        following = _END
        if self._seek(table, start):
            if self._cursors[table].key() < stop:
                return True
            following = self._verify_neighbour(table)
        if self.has_checksums:
            self._remember_gap(table, self._previous_key, following)
        return False

    def _seek(self, table: Table, start: bytes) -> bool:
        """Move the cursor to the first row at or after ``start``, and return whether there is one.

        The row before it is verified, and its key is left in ``_previous_key``. The caller must verify the row at the
        cursor.
        """
        cursor = self._cursors[table]
        is_found: bool = cursor.set_range(start)
        if not self.has_checksums:
            return is_found
        has_previous = cursor.prev() if is_found else cursor.last()
        self._previous_key = self._verify_neighbour(table) if has_previous else b""
        if has_previous and self._previous_key >= start:
            raise build_order_error(table)
        if is_found and not ((cursor.next() if has_previous else cursor.first()) and cursor.key() >= start):
            raise build_order_error(table)
        return is_found

    def _verify_neighbour(self, table: Table) -> bytes:
        """Verify and return the key at the cursor."""
        cursor = self._cursors[table]
        key: bytes = cursor.key()
        if self.has_checksums and (table, key) not in self._large_neighbours:
            value = strip_checksum(table, key, cursor.value())
            if len(value) >= LARGE_ROW_BYTES:
                if len(self._large_neighbours) >= LARGE_NEIGHBOURS_MAX:
                    self._large_neighbours.clear()
                self._large_neighbours.add((table, key))
        return key

    def _verify_inserted(self, table: Table, keys: list[bytes]) -> None:
        """Verify the rows around each run of adjacent rows that were just written. ``keys`` must ascend."""
        cursor, remaining = self._cursors[table], iter(keys)
        expected = next(remaining, None)
        while expected is not None:
            if not self._seek(table, expected) or cursor.key() != expected:
                raise build_order_error(table)
            previous = expected
            for key in cursor.iternext(values=False):
                if key != expected:
                    if key <= previous or (expected is not None and key > expected):
                        raise build_order_error(table)
                    self._verify_neighbour(table)
                    break
                previous, expected = key, next(remaining, None)

    def _verify_gap(self, table: Table, key: bytes) -> bytes:
        """Verify the rows around a key that was not found. Return a higher key, below which the gap continues."""
        bounds = self._gaps[table]
        if (position := bisect_left(bounds, key)) & 1 and key < bounds[position]:
            return bounds[position]
        cursor = self._cursors[table]
        following = self._verify_neighbour(table) if cursor.set_range(key) else _END
        has_previous = cursor.last() if following is _END else cursor.prev()
        previous = self._verify_neighbour(table) if has_previous else b""
        if (has_previous and previous >= key) or (following is not _END and following <= key):
            raise build_order_error(table)
        self._remember_gap(table, previous, following)
        return following

    def _remember_gap(self, table: Table, low: bytes, high: bytes) -> None:
        """Record that two keys are adjacent. After deletions, this gap can contain known ones, which it replaces."""
        bounds = self._gaps[table]
        if len(bounds) >= 2 * GAPS_MAX:
            bounds.clear()
        start, stop = bisect_left(bounds, low), bisect_right(bounds, high)
        bounds[start + (start & 1) : stop - (stop & 1)] = low, high  # An odd position is the bound of an adjacent gap.

    def _verify_absent(self, table: Table, keys: list[bytes]) -> None:
        """Verify the gaps of keys that were not found. New task IDs ascend, so they usually share one gap."""
        keys.sort()
        position = 0
        while position < len(keys):
            position = bisect_left(keys, self._verify_gap(table, keys[position]), position + 1)
