"""A transaction that keeps its recent changes in dictionaries, and passes them to the real transaction in bulk.

A task's rows are read and rewritten several times within milliseconds, and every entry rewrites the same counters. In
LMDB, each of those operations costs a search and a checksum, and an insertion also verifies its neighbours. Here, only
a row's last version pays for that, and adjacent rows share the verification.

Proving that a row is absent is expensive too. Most such lookups are for new IDs, which follow all stored keys, or in
empty tables. Each table's last key is therefore remembered, and lookups beyond it skip the real transaction.

Commands alternate between writing KEYS and scanning a small part of it, for example for each task with a limit or a
hook. That table's written keys are therefore kept in order, so that a scan needs no flush.

Durability is unchanged, because the store flushes the changes before it commits.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable
from typing import Final

from tq.store.lmdb_txn import ROW_OVERHEAD_BYTES
from tq.store.store import KEY_BYTES_MAX, BadKey
from tq.store.tables import Table
from tq.store.txn import Pair, Txn

MERGED_ROWS_MAX: Final = 16
"""A scan merges this many of its table's written rows into its result. It flushes a table that has more."""
SORTED_ROWS_MAX: Final = 4_096
"""The same for KEYS. An insertion into the sorted keys takes linear time."""

_UNKNOWN: Final = b"\xff" * (KEY_BYTES_MAX + 1)  # It follows every key.
_KEYS, _READY = Table.KEYS, Table.READY  # Reading a member from its enum is slower.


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
        self._sorted_keys: list[bytes] | None = None  # The written keys of KEYS, from its first scan until its flush.

    def flush(self) -> None:
        self._flush_at_bytes = self.dirty_bytes + self._capacity_bytes
        for table in Table:
            self._flush_table(table)

    def _flush_table(self, table: Table) -> None:
        if table is _KEYS:
            self._sorted_keys = None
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
        rows_max = SORTED_ROWS_MAX if table is _KEYS else MERGED_ROWS_MAX
        # A claim deletes the rows that it finds, so flushing those would be wasted work.
        if len(written) > rows_max and not (table is _READY and len(written) <= 4 * limit):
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
        if table is _KEYS:
            new = self._scan_sorted(start, end, limit, reverse=reverse)
        else:
            new = [row for row in written.items() if start <= row[0] < end]
        return sorted(dict(stored + new).items() if stored else new, reverse=reverse)[:limit] if new else stored

    def _scan_sorted(self, start: bytes, stop: bytes, limit: int, *, reverse: bool) -> list[Pair]:
        """Return the first ``limit`` written rows of KEYS in a range, or the last ones."""
        written = self._written[_KEYS]
        if (keys := self._sorted_keys) is None:
            keys = self._sorted_keys = sorted(written)
        low = bisect_left(keys, start)
        if low == len(keys) or keys[low] >= stop:
            return []
        high = bisect_left(keys, stop, low)
        found = keys[max(low, high - limit) : high] if reverse else keys[low : min(high, low + limit)]
        return [(key, written[key]) for key in found]

    def _add_sorted(self, key: bytes) -> None:
        """Prepare for a write to KEYS."""
        if self._sorted_keys is None or key in self._written[_KEYS]:
            return
        if len(self._sorted_keys) < SORTED_ROWS_MAX:
            insort(self._sorted_keys, key)
        else:
            self._flush_table(_KEYS)

    def scan_back(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        return self.scan(table, start, stop, limit, reverse=True)

    def count(self, table: Table) -> int:
        self._flush_table(table)
        return self._inner.count(table)

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        if not key or len(key) > KEY_BYTES_MAX:
            raise BadKey(table, key)
        if table is _KEYS:
            self._add_sorted(key)
        self._written[table][key] = value
        self.dirty_bytes += len(value) + ROW_OVERHEAD_BYTES
        if self.dirty_bytes > self._flush_at_bytes:
            self.flush()

    def put_many(self, table: Table, pairs: Iterable[Pair]) -> None:
        rows = list(pairs)  # A generator must not see the rows that it has already yielded.
        if table is _KEYS and self._sorted_keys is not None:
            for key, value in rows:
                self.put(table, key, value)
            return
        written, size = self._written[table], len(rows) * ROW_OVERHEAD_BYTES
        for key, value in rows:
            if not key or len(key) > KEY_BYTES_MAX:
                raise BadKey(table, key)
            written[key] = value
            size += len(value)
        self.dirty_bytes += size
        if self.dirty_bytes > self._flush_at_bytes:
            self.flush()

    def delete(self, table: Table, key: bytes) -> bool:
        written, deleted = self._written[table], self._deleted[table]
        if key in written:
            del written[key]
            if table is _KEYS and self._sorted_keys is not None:
                del self._sorted_keys[bisect_left(self._sorted_keys, key)]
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
        if table is _KEYS and self._sorted_keys is not None:
            for key in buffered:
                del self._sorted_keys[bisect_left(self._sorted_keys, key)]
        deleted |= buffered
        count = len(buffered)
        if count < len(keys):
            count += self._inner.delete_many(table, [key for key in keys if key not in deleted] if deleted else keys)
        self.dirty_bytes += count * ROW_OVERHEAD_BYTES
        return count
