"""The in-memory store, for tests, the simulator and the in-memory broker.

Each table is a dictionary with a sorted list of its keys. The list is updated only when the table is scanned, so a row
that is added and deleted between two scans never reaches it. An undo log keeps the previous value of each key that has
changed since the last commit. That commit's own undo log is kept until it is synced, for simulated power losses.
"""

from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from struct import Struct
from typing import Any, NoReturn

from sortedcontainers import SortedList

from tq.errors import Backpressure, DataDamaged, StorageFailed
from tq.store.digest import state_rows
from tq.store.store import (
    APPLIED_INDEX,
    KEY_BYTES_MAX,
    READERS_MAX,
    STORE_FORMAT,
    STORE_FORMAT_KEY,
    BadKey,
    CopyAborted,
    RowPosition,
    StoreFull,
    StoreIntake,
    StoreStatistics,
    pack_index,
    unpack_index,
)
from tq.store.tables import Table
from tq.store.txn import Pair

ROW_OVERHEAD_BYTES = 32
_CHECKSUM_BYTES = 16
_ROW = Struct(">BHI")


class _Rows:
    """One table: a dictionary of rows, a lazily sorted list of keys, and an undo log back to the last checkpoint."""

    __slots__ = ("added_keys", "data", "key_order", "removed_keys", "undo")

    def __init__(self, data: dict[bytes, bytes] | None = None) -> None:
        self.data: dict[bytes, bytes] = {} if data is None else data
        self.key_order: SortedList = SortedList()  # The sorted keys. The list is updated only when a scan needs it.
        self.added_keys: set[bytes] = set(self.data)  # The keys that must still be added to that list.
        self.removed_keys: set[bytes] = set()  # The keys that must still be removed from it.
        # The checkpointed value of each changed key, or None if the key is new.
        self.undo: dict[bytes, bytes | None] = {}

    def sorted_keys(self) -> SortedList:
        """Bring the sorted key list up to date, and return it.

        If more than an eighth of its keys were deleted, the list is rebuilt instead of being edited key by key.
        """
        if self.removed_keys:
            if len(self.removed_keys) * 8 > len(self.key_order):
                self.key_order = SortedList(self.data)
                self.added_keys.clear()
            else:
                for key in self.removed_keys:
                    self.key_order.remove(key)
            self.removed_keys.clear()
        if self.added_keys:
            self.key_order.update(self.added_keys)
            self.added_keys.clear()
        return self.key_order

    def copy_checkpoint(self) -> dict[bytes, bytes]:
        """Return a copy of the rows as of the last checkpoint."""
        rows = dict(self.data)
        for key, value in self.undo.items():
            if value is None:
                rows.pop(key, None)
            else:
                rows[key] = value
        return rows

    def rollback(self) -> None:
        """Restore the rows of the last checkpoint."""
        for key, value in self.undo.items():
            old = self.data.get(key)
            if value is None:
                if old is not None:
                    self.remove(key)
            else:
                if old is None:
                    self.insert(key)
                self.data[key] = value
        self.undo.clear()

    def insert(self, key: bytes) -> None:
        """Record that a new key belongs in the lazily sorted key list. The caller stores the value."""
        if key in self.removed_keys:
            self.removed_keys.remove(key)
        else:
            self.added_keys.add(key)

    def remove(self, key: bytes) -> None:
        """Delete a row, and record that its key must leave the sorted key list, which is updated lazily."""
        del self.data[key]
        if key in self.added_keys:
            self.added_keys.remove(key)
        else:
            self.removed_keys.add(key)


class _FailedTables(list[_Rows]):
    """Replaces the tables of a failed store, so that every access raises StorageFailed."""

    def __getitem__(self, _table: Any) -> NoReturn:
        raise StorageFailed("the store is closed because of an earlier error")


class _MemoryReads:
    """The read operations of a transaction on in-memory tables. An empty key raises BadKey, as it does with LMDB."""

    def __init__(self, tables: list[_Rows]) -> None:
        self._tables = tables

    def get(self, table: Table, key: bytes) -> bytes | None:
        value = self._tables[table].data.get(key)
        if value is None and not key:
            raise BadKey(table, key)
        return value

    def get_many(self, table: Table, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        data = self._tables[table].data
        rows = {}
        for key in keys:
            value = data.get(key)
            if value is not None:
                rows[key] = value
            elif not key:
                raise BadKey(table, key)
        return rows

    def first(self, table: Table, start: bytes, stop: bytes) -> Pair | None:
        """Return the first (key, value) with ``start <= key < stop``, or None."""
        rows = self._tables[table]
        order = rows.sorted_keys()
        position = order.bisect_left(start)
        if position == len(order):
            return None
        key = order[position]
        return (key, rows.data[key]) if key < stop else None

    def scan(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        """Return up to ``limit`` rows with ``start <= key < stop`` in ascending order. ``stop`` may be None."""
        rows = self._tables[table]
        data = rows.data
        order = rows.sorted_keys()
        begin = order.bisect_left(start)
        end = min(len(order) if stop is None else order.bisect_left(stop), begin + limit)
        return [(key, data[key]) for key in order.islice(begin, end)] if begin < end else []

    def scan_back(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        """Return up to ``limit`` rows with ``start <= key < stop`` in descending order. ``stop`` may be None."""
        rows = self._tables[table]
        data = rows.data
        order = rows.sorted_keys()
        end = len(order) if stop is None else order.bisect_left(stop)
        begin = max(order.bisect_left(start), end - limit)
        return [(key, data[key]) for key in order.islice(begin, end, reverse=True)] if begin < end else []

    def count(self, table: Table) -> int:
        return len(self._tables[table].data)


class MemoryTxn(_MemoryReads):
    """The in-memory store's write transaction."""

    def __init__(self, tables: list[_Rows]) -> None:
        super().__init__(tables)
        # The approximate size of the changes since the last checkpoint.
        self.dirty_bytes = 0
        # For tests, how many more writes succeed before StoreFull is raised. None means no limit.
        self.puts_until_full: int | None = None

    def set_tables(self, tables: list[_Rows]) -> None:
        """Switch the transaction to other tables, which the store does to simulate a failure or to recover from one."""
        self._tables = tables

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        """Write a row. The first change to a key since the last checkpoint saves its old value for a rollback."""
        if not 0 < len(key) <= KEY_BYTES_MAX:
            raise BadKey(table, key)
        if self.puts_until_full is not None:
            self._count_put()
        rows = self._tables[table]
        old = rows.data.get(key)
        if old is None:
            rows.insert(key)
        if key not in rows.undo:
            rows.undo[key] = old
        rows.data[key] = value
        self.dirty_bytes += len(value) + ROW_OVERHEAD_BYTES

    def put_many(self, table: Table, pairs: Iterable[Pair]) -> None:
        put = self.put
        for key, value in pairs:
            put(table, key, value)

    def delete(self, table: Table, key: bytes) -> bool:
        """Delete a row, and return whether it existed. Its value at the last checkpoint is kept for a rollback."""
        rows = self._tables[table]
        old = rows.data.get(key)
        if old is None:
            if not key:
                raise BadKey(table, key)
            return False
        rows.remove(key)
        if key not in rows.undo:
            rows.undo[key] = old
        self.dirty_bytes += ROW_OVERHEAD_BYTES
        return True

    def delete_many(self, table: Table, keys: Iterable[bytes]) -> int:
        return sum([self.delete(table, key) for key in keys])

    def _count_put(self) -> None:
        assert self.puts_until_full is not None
        if self.puts_until_full == 0:
            raise StoreFull
        self.puts_until_full -= 1


class MemoryCopy:
    """A byte stream of an in-memory store's last checkpoint: a checksum, the log index and all replicated rows."""

    def __init__(self, tables: list[_Rows], applied_index: int, on_close: Callable[[MemoryCopy], None]) -> None:
        self.applied_index = applied_index
        self.is_aborted = False
        self._txn = _MemoryReads(tables)
        self._on_close = on_close  # Removes the copy from the store's list of open copies.
        self._chunks: list[bytes] | None = None  # The unread chunks, last first. The first read creates them.

    def measure(self) -> int:
        if self.is_aborted:
            raise CopyAborted
        return sum(map(len, self._serialize()))

    def verify(self) -> Iterator[int]:
        return iter(())

    def verify_part(self, start: RowPosition, size: int) -> RowPosition | None:
        return None

    def read(self) -> bytes:
        """Return the next chunk of the copy, or no bytes at its end. Raises CopyAborted if the copy was aborted."""
        if self.is_aborted:
            raise CopyAborted
        if self._chunks is None:
            self._chunks = self._serialize()
        return self._chunks.pop() if self._chunks else b""

    def rewind(self) -> None:
        self._chunks = None

    def _serialize(self) -> list[bytes]:
        """Return the chunks of the copy in reverse order, for ``read`` to pop."""
        parts = [pack_index(self.applied_index)]
        for table in Table:
            for rows in state_rows(self._txn, table):
                for key, value in rows:
                    parts += (_ROW.pack(table, len(key), len(value)), key, value)
        body = b"".join(parts)
        return [body, blake2b(body, digest_size=_CHECKSUM_BYTES).digest()]

    def close(self) -> None:
        """End the copy, so that further reads raise CopyAborted, and remove it from the store's open copies."""
        self.is_aborted = True
        self._on_close(self)


class MemoryIntake:
    """The buffer for an incoming snapshot, which implements ``StoreIntake`` for the in-memory store."""

    def __init__(self) -> None:
        self._chunks: list[bytes] = []
        self.state: MemoryStore | None = None  # The store built from the snapshot, once ``finish`` has run.

    def link(self, path: str) -> bool:
        return False

    def write(self, data: bytes) -> None:
        self._chunks.append(data)

    def finish(self, applied_index: int) -> None:
        """Verify the received snapshot, and load it into a new store, ``state``.

        The snapshot is a checksum, the 8-byte log index, and the rows. Raises DataDamaged if the checksum is wrong or
        the index is not ``applied_index``.
        """
        data = b"".join(self._chunks)
        checksum, body = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
        if checksum != blake2b(body, digest_size=_CHECKSUM_BYTES).digest() or unpack_index(body[:8]) != applied_index:
            raise DataDamaged(f"the snapshot is corrupt or is not at log index {applied_index}")
        state = MemoryStore()
        position = 8
        while position < len(body):
            table, key_bytes, value_bytes = _ROW.unpack_from(body, position)
            key_end = position + _ROW.size + key_bytes
            state.txn.put(Table(table), body[position + _ROW.size : key_end], body[key_end : key_end + value_bytes])
            position = key_end + value_bytes
        state.checkpoint(applied_index)
        self.state = state

    def read_meta(self, key: bytes) -> bytes | None:
        assert self.state is not None
        return self.state.txn.get(Table.META, key)

    def add_checksums(self, on_progress: Callable[[int], None]) -> None:
        """Do nothing, because rows in memory need no checksums."""

    def install(self) -> None:
        """Do nothing, because ``adopt`` is both instant and durable."""

    def drop(self) -> None:
        self._chunks.clear()
        self.state = None


class MemoryStore:
    """The in-memory implementation of ``Store``, with fault injection.

    Args:
        crash_point: called just before and just after a checkpoint becomes durable, so that it can simulate a power
            loss. A simulated disk's ``step`` method fits.
    """

    def __init__(self, crash_point: Callable[[], None] | None = None) -> None:
        self._tables = [_Rows() for _ in Table]
        self._txn = MemoryTxn(self._tables)
        self._crash_point = crash_point
        self._checkpointed_index = self._committed_index = 0
        self._unsynced_undo: list[dict[bytes, bytes | None]] | None = None  # The undo logs of an unsynced commit.
        self._checkpoints = 0
        self._open_copies: list[MemoryCopy] = []  # The copies in progress, for snapshots and backups.
        self._aborted_copy_count = 0  # How many copies the store has aborted, for the statistics.
        self._should_fail_checkpoint = False  # A test has asked for the next checkpoint to fail.
        self.failure: StorageFailed | None = None
        self.finding: str | None = None
        self._closed = False
        self._txn.put(Table.META, STORE_FORMAT_KEY, STORE_FORMAT.to_bytes(4, "big"))
        self._commit()

    @property
    def tables(self) -> list[_Rows]:
        """The tables, for a store that adopts this one's state."""
        return self._tables

    @property
    def txn(self) -> MemoryTxn:
        return self._txn

    @property
    def checkpointed_index(self) -> int:
        return self._checkpointed_index

    @property
    def committed_index(self) -> int:
        return self._committed_index

    @property
    def sync_latency_ms(self) -> float:
        return 0.0

    @property
    def dirty_bytes(self) -> int:
        return self._txn.dirty_bytes

    @property
    def format(self) -> int:
        return STORE_FORMAT

    def add_checksums_if_small(self) -> None:
        """Do nothing, because rows in memory need no checksums."""

    def checkpoint(self, applied_index: int) -> None:
        self.end_checkpoint()
        self.begin_checkpoint(applied_index)
        self.end_checkpoint()

    def begin_checkpoint(self, applied_index: int) -> Callable[[], None] | None:
        """Commit the current state, so that it survives a rollback. The returned job has nothing to do."""
        if applied_index < self._committed_index:
            raise AssertionError(f"the applied index decreased from {self._committed_index} to {applied_index}")
        if self._unsynced_undo is not None:
            raise AssertionError("another checkpoint is in progress")
        self._check_open()
        if applied_index == self._committed_index and not self._txn.dirty_bytes:
            return None
        self._txn.put(Table.META, APPLIED_INDEX, pack_index(applied_index))
        self._unsynced_undo = [rows.undo for rows in self._tables]
        self._commit()
        self._committed_index = applied_index
        return lambda: None

    def end_checkpoint(self) -> None:
        """Make the last commit survive a power loss. Tests can inject a crash just before or after, or a failure."""
        if self._unsynced_undo is None:
            return
        if self._crash_point is not None:
            self._crash_point()
        if self._should_fail_checkpoint:
            self.failure = StorageFailed("the checkpoint failed because a test injected a fault")
            self._txn.set_tables(_FailedTables())
            raise self.failure
        self._unsynced_undo, self._checkpointed_index = None, self._committed_index
        self._checkpoints += 1
        if self._crash_point is not None:
            self._crash_point()

    def _commit(self) -> None:
        for rows in self._tables:
            rows.undo = {}
        self._txn.dirty_bytes = 0

    def rollback(self) -> None:
        self._check_open()
        self._discard_changes()

    def _discard_changes(self) -> None:
        for rows in self._tables:
            rows.rollback()
        self._txn.dirty_bytes = 0

    def grow(self) -> None:
        """Remove the capacity limit that a test injected. As with LMDB, this aborts copies in progress."""
        self._check_open()
        if self._txn.dirty_bytes:
            raise AssertionError("cannot grow the store with uncommitted changes: call rollback() first")
        self._txn.puts_until_full = None
        self._abort_all_copies()

    def copy(self) -> MemoryCopy:
        self._check_open()
        if len(self._open_copies) >= READERS_MAX:
            raise Backpressure(
                f"{READERS_MAX} snapshots or backups are already being copied. Retry later", retry_after=1
            )
        copy = MemoryCopy(
            [_Rows(rows.copy_checkpoint()) for rows in self._tables], self._committed_index, self._forget_copy
        )
        self._open_copies.append(copy)
        return copy

    def _forget_copy(self, copy: MemoryCopy) -> None:
        """Forget a snapshot copy that was closed, unless the store has already aborted and forgotten it."""
        if copy in self._open_copies:
            self._open_copies.remove(copy)

    def intake(self) -> MemoryIntake:
        self._check_open()
        return MemoryIntake()

    def adopt(self, intake: StoreIntake) -> Callable[[], None]:
        """Replace the store's state with the snapshot in ``intake``. Tests can crash just before or after."""
        assert isinstance(intake, MemoryIntake)
        if intake.state is None:
            raise AssertionError("the snapshot must be finished before it is installed")
        self._check_open()
        self.end_checkpoint()
        self._abort_all_copies()
        self.finding = None
        if self._crash_point is not None:
            self._crash_point()
        self._tables[:] = intake.state.tables
        self._checkpointed_index = self._committed_index = intake.state.checkpointed_index
        self._commit()
        if self._crash_point is not None:
            self._crash_point()
        return intake.drop

    def _abort_all_copies(self) -> None:
        for copy in self._open_copies:
            copy.is_aborted = True
        self._aborted_copy_count += len(self._open_copies)
        self._open_copies.clear()

    def statistics(self) -> StoreStatistics:
        """Return the same statistics as the LMDB store.

        File sizes and durations are always 0. A *reader* is a copy that is in progress for a snapshot or a backup.
        """
        self._check_open()
        table_bytes = {
            table.name.lower(): sum(len(key) + len(value) for key, value in self._tables[table].data.items())
            for table in Table
        }
        return StoreStatistics(
            format=self.format,
            map_bytes=0,
            file_bytes=0,
            used_bytes=sum(table_bytes.values()),
            table_bytes=table_bytes,
            dirty_bytes=self._txn.dirty_bytes,
            rows={table.name.lower(): len(self._tables[table].data) for table in Table},
            checkpointed_index=self._checkpointed_index,
            checkpoints=self._checkpoints,
            checkpoint_ms_last=0.0,
            checkpoint_ms_max=0.0,
            readers=len(self._open_copies),
            readers_ended=self._aborted_copy_count,
        )

    def close(self) -> None:
        self._closed = True
        self._abort_all_copies()

    def _check_open(self) -> None:
        if self.failure or self._closed:
            raise StorageFailed(f"the store is closed{' because of an earlier error' if self.failure else ''}")

    # ---- fault injection --------------------------------------------------------------------------

    def power_loss(self) -> None:
        """Simulate a power loss and a restart, which leave only the last checkpoint."""
        self._abort_all_copies()
        self._discard_changes()
        if self._unsynced_undo is not None:
            for rows, undo in zip(self._tables, self._unsynced_undo, strict=True):
                rows.undo = undo
            self._discard_changes()
            self._unsynced_undo, self._committed_index = None, self._checkpointed_index
        # A failed checkpoint replaces the transaction's tables with ones that raise. Restore the real ones.
        self._txn.set_tables(self._tables)
        self._should_fail_checkpoint = self._closed = False
        self.failure = None

    def full_after(self, puts: int) -> None:
        """Raise StoreFull after this many more writes, until ``grow`` is called."""
        self._txn.puts_until_full = puts

    def fail_checkpoint(self) -> None:
        """Make the next checkpoint raise StorageFailed."""
        self._should_fail_checkpoint = True
