"""A transaction that keeps its recent changes in dictionaries, and passes them to the real transaction in bulk.

A task's rows are read and rewritten several times within milliseconds, and every entry rewrites the same counters. In
LMDB, each of those operations costs a search and a checksum, and an insertion also verifies its neighbours. Here, only
a row's last version pays for that, and adjacent rows share the verification.

Proving that a row is absent is expensive too. Most such lookups are for new IDs, which follow all stored keys, or in
empty tables. Each table's last key is therefore remembered, and lookups beyond it skip the real transaction.

Durability is unchanged, because the store flushes the changes before it commits.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tq.store.lmdb_txn import ROW_OVERHEAD_BYTES
from tq.store.store import KEY_BYTES_MAX, BadKey
from tq.store.tables import Table
from tq.store.txn import Pair, Txn

MERGED_ROWS_MAX: Final = 16
"""A scan merges this many of its table's written rows into its result. It flushes a table that has more."""

_UNKNOWN: Final = b"\xff" * (KEY_BYTES_MAX + 1)  # It follows every key.


class BufferedTxn:
    """A ``Txn`` that delays the writes to another one. Any call can flush, and raise that transaction's write errors.

    Attributes:
        dirty_bytes: The estimated size of all changes since ``reset``, whether or not they were flushed.
    """

    def __init__(self, inner: Txn) -> None:
        self._inner = inner
        self.reset(0)

    def reset(self, capacity_bytes: int) -> None:
        """Discard the changes for a new transaction. With a capacity of 0, every write is flushed immediately."""
        self.dirty_bytes = 0
        self._capacity_bytes = self._flush_at_bytes = capacity_bytes
        # Both are indexed by table. A written row overrides the deletion of its key.
        self._written: list[dict[bytes, bytes]] = [{} for _ in Table]
        self._deleted: list[set[bytes]] = [set() for _ in Table]
        self._last_keys = [_UNKNOWN] * len(Table)  # The inner transaction has no higher key.

    def flush(self) -> None:
        self._flush_at_bytes = self.dirty_bytes + self._capacity_bytes
        for table in Table:
            self._flush_table(table)

    def _flush_table(self, table: Table) -> None:
        if deleted := self._deleted[table]:
            self._find_last_key(table)
            self._inner.delete_many(table, sorted(filter(self._last_keys[table].__ge__, deleted)))
            deleted.clear()
        if written := self._written[table]:
            self._last_keys[table] = _UNKNOWN
            self._inner.put_many(table, written.items())
            written.clear()

    def _find_last_key(self, table: Table) -> None:
        if self._last_keys[table] is _UNKNOWN and self._capacity_bytes:
            rows = self._inner.scan_back(table, b"", None, 1)
            self._last_keys[table] = rows[0][0] if rows else b""

    def get(self, table: Table, key: bytes) -> bytes | None:
        written = self._written[table]
        if key in written:
            return written[key]
        if key > self._last_keys[table] or key in self._deleted[table]:
            return None
        if (value := self._inner.get(table, key)) is None:
            self._find_last_key(table)
        return value

    def get_many(self, table: Table, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        keys = list(keys)
        written, deleted, last_key = self._written[table], self._deleted[table], self._last_keys[table]
        values, others = {}, []
        for key in keys:
            if key in written:
                values[key] = written[key]
            elif key <= last_key and key not in deleted:
                others.append(key)
        if not others:
            return values
        stored = self._inner.get_many(table, others)
        if not stored:
            self._find_last_key(table)
        if not stored or not values:
            return stored or values
        values |= stored
        return {key: values[key] for key in keys if key in values}  # The order must not depend on earlier flushes.

    def first(self, table: Table, start: bytes, stop: bytes) -> Pair | None:
        if start > self._last_keys[table] and not self._written[table]:
            return None
        rows = self.scan(table, start, stop, 1)
        return rows[0] if rows else None

    def scan(self, table: Table, start: bytes, stop: bytes | None, limit: int, *, reverse: bool = False) -> list[Pair]:
        written, deleted = self._written[table], self._deleted[table]
        # A claim deletes the rows that it finds, so flushing those would be wasted work.
        if len(written) > MERGED_ROWS_MAX and not (table is Table.READY and len(written) <= 4 * limit):
            self._flush_table(table)
        stored: list[Pair] = []
        if start <= self._last_keys[table]:
            scan = self._inner.scan_back if reverse else self._inner.scan
            stored = scan(table, start, stop, limit)
            if not stored:
                self._find_last_key(table)
            elif deleted and not deleted.isdisjoint(dict(stored)):
                self._flush_table(table)
                return scan(table, start, stop, limit)
        if not written or limit <= 0:
            return stored
        end = _UNKNOWN if stop is None else stop
        new = [row for row in written.items() if start <= row[0] < end]
        return sorted(dict(stored + new).items() if stored else new, reverse=reverse)[:limit] if new else stored

    def scan_back(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        return self.scan(table, start, stop, limit, reverse=True)

    def count(self, table: Table) -> int:
        self._flush_table(table)
        return self._inner.count(table)

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        if not 0 < len(key) <= KEY_BYTES_MAX:
            raise BadKey(table, key)
        self._written[table][key] = value
        self.dirty_bytes += len(value) + ROW_OVERHEAD_BYTES
        if self.dirty_bytes > self._flush_at_bytes:
            self.flush()

    def put_many(self, table: Table, pairs: Iterable[Pair]) -> None:
        written, size = self._written[table], 0
        for key, value in list(pairs):  # A generator must not see the rows that it has already yielded.
            if not key or len(key) > KEY_BYTES_MAX:
                raise BadKey(table, key)
            written[key] = value
            size += len(value) + ROW_OVERHEAD_BYTES
        self.dirty_bytes += size
        if self.dirty_bytes > self._flush_at_bytes:
            self.flush()

    def delete(self, table: Table, key: bytes) -> bool:
        written, deleted = self._written[table], self._deleted[table]
        if key in written:
            del written[key]
            deleted.add(key)  # The inner transaction may have an older version.
        elif key in deleted or key > self._last_keys[table] or not self._inner.delete(table, key):
            return False
        self.dirty_bytes += ROW_OVERHEAD_BYTES
        return True

    def delete_many(self, table: Table, keys: Iterable[bytes]) -> int:
        keys = list(keys)
        written, deleted = self._written[table], self._deleted[table]
        buffered = written.keys() & keys
        for key in buffered:
            del written[key]
        deleted |= buffered
        count = len(buffered)
        if count < len(keys):
            count += self._inner.delete_many(table, [key for key in keys if key not in deleted] if deleted else keys)
        self.dirty_bytes += count * ROW_OVERHEAD_BYTES
        return count
