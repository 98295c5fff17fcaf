"""The store on disk: LMDB, one environment, one named database per table.

Theory. LMDB is copy-on-write: a commit writes the changed pages to free places, syncs them, and then writes one of two
meta pages, synced too. So after a power loss the file shows the last commit that ended, or the one that was under way,
whole. That holds only with sync on and without writemap, so both are fixed here. What LMDB does not do for us:

- It never syncs the directory, and an environment cut off in its first moments does not open. So a new one is made
  under another name, synced, and then renamed. Each open syncs file and directory before it speaks of a checkpoint:
  the process before us may have been killed between a write and its sync.
- A file that is shorter than its meta page says makes the first read end the process (SIGBUS). LMDB itself leaves it so
  when the last pages of a commit were freed again in the same one. So each checkpoint lengthens the file, and one that
  is short at open (the power went in between, or bytes are gone) is verified page by page before it is lengthened.
- The map must be large enough. It costs address space only and grows when no transaction is open: at checkpoints,
  while less than ``MAP_HEADROOM_BYTES`` is left, and in ``grow()``.
- A state that arrives from another node is made beside, synced, looked at, and renamed over the file while nothing is
  open. The lock file is removed before: the table in it is about the old file.
- Errors of a damaged page may come out of any call. They close the store: DataDamaged. Any other error of LMDB in a
  write means that the disk is full or broken: StorageFailed, and closed too. Neither is retried. There are no
  checksums: a page with wrong bytes is found by its shape, here, by LMDB, or by one of LMDB's assertions, which end the
  process (SIGABRT), or not at all. What a scan finds must lie in its range, so that a loop over a damaged table ends.

Each table has one cursor for point reads and writes, kept for the life of the transaction: faster than the
transaction's own methods by a third. Scans use it too, since they end before anyone else can move it.

Rejected: one database with table numbers in the key (locality of a table is lost, all cursors share one tree);
``meminit=False`` (nothing gained, and old memory would get into the file).
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import Any, Final, NoReturn

import lmdb

from tq import limits
from tq.errors import Backpressure, DataDamaged, StorageFailed, Unsupported
from tq.store import lmdb_copy, lmdb_file
from tq.store.keys import prefix_end
from tq.store.lmdb_copy import LmdbCopy
from tq.store.lmdb_intake import LmdbIntake
from tq.store.store import (
    APPLIED_INDEX,
    LOCAL_PREFIX,
    LOCAL_ROWS_MAX,
    READERS_MAX,
    STORE_FORMAT,
    STORE_FORMAT_KEY,
    BadKey,
    StoreFull,
    StoreIntake,
    StoreStatistics,
    pack_index,
    unpack_index,
)
from tq.store.tables import Table
from tq.store.txn import Pair
from tq.system import Clock, RealDisk, RealFile

READER_CHECK_MS: Final = limits.MINUTE_MS
ROW_OVERHEAD_BYTES: Final = 32  # of a change, for the estimate of dirty bytes
MAP_GROWTH_BYTES_MAX: Final = lmdb_file.MAP_GROWTH_BYTES_MAX
_value_of: Final = itemgetter(1)


class LmdbTxn:
    """The write transaction. ``renew`` binds it to the next one; methods of cursors
    are kept, bound, by table number."""

    def __init__(self, owner: LmdbStore) -> None:
        self._owner = owner
        self.dirty_bytes = 0

    def rebind(self, txn: Any, databases: list[Any]) -> None:
        cursors = [txn.cursor(database) for database in databases]
        self._inner = txn
        self._databases = databases
        self._cursors = cursors
        self._gets = [cursor.get for cursor in cursors]
        self._puts = [cursor.put for cursor in cursors]
        self.dirty_bytes = 0

    def get(self, table: Table, key: bytes) -> bytes | None:
        try:
            value: bytes | None = self._gets[table](key)
            return value
        except lmdb.Error as error:
            self._fail(error, table, key)

    def get_many(self, table: Table, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        try:
            return dict(self._cursors[table].getmulti(keys))
        except lmdb.Error as error:
            self._fail(error, table, b"")

    def first(self, table: Table, start: bytes, stop: bytes) -> Pair | None:
        cursor = self._cursors[table]
        try:
            if cursor.set_range(start):
                key: bytes = cursor.key()
                if key < stop:
                    return key, cursor.value()
            return None
        except lmdb.Error as error:
            self._fail(error, table, start)

    def scan(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        cursor = self._cursors[table]
        rows: list[Pair] = []
        try:
            if limit <= 0 or not cursor.set_range(start):
                return rows
            for pair in cursor.iternext():
                if stop is not None and pair[0] >= stop:
                    break
                rows.append(pair)
                if len(rows) == limit:
                    break
        except lmdb.Error as error:
            self._fail(error, table, start)
        if rows and rows[-1][0] < start:
            self._owner.fail(lmdb.CorruptedError(f"the keys of table {table.name} are out of order"))
        return rows

    def scan_back(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        cursor = self._cursors[table]
        rows: list[Pair] = []
        try:
            if limit <= 0:
                return rows
            # Stand on the last key below stop.
            at_or_above = stop is not None and cursor.set_range(stop)
            if not (cursor.prev() if at_or_above else cursor.last()):
                return rows
            for pair in cursor.iterprev():
                if pair[0] < start:
                    break
                rows.append(pair)
                if len(rows) == limit:
                    break
        except lmdb.Error as error:
            self._fail(error, table, start)
        if rows and stop is not None and rows[-1][0] >= stop:
            self._owner.fail(lmdb.CorruptedError(f"the keys of table {table.name} are out of order"))
        return rows

    def count(self, table: Table) -> int:
        try:
            entries: int = self._inner.stat(self._databases[table])["entries"]
            return entries
        except lmdb.Error as error:
            self._fail(error, table, b"?")

    def _fail(self, error: lmdb.Error, table: Table, key: bytes) -> NoReturn:
        if isinstance(error, lmdb.BadValsizeError):
            raise BadKey(table, key) from error
        self._owner.fail(error)

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        try:
            self._puts[table](key, value)
        except lmdb.Error as error:
            self._fail(error, table, key)
        self.dirty_bytes += len(value) + ROW_OVERHEAD_BYTES

    def put_many(self, table: Table, pairs: Iterable[Pair]) -> None:
        pairs = list(pairs)
        try:
            self._cursors[table].putmulti(pairs)
        except lmdb.Error as error:
            self._fail(error, table, b"")
        self.dirty_bytes += sum(map(len, map(_value_of, pairs))) + len(pairs) * ROW_OVERHEAD_BYTES

    def delete(self, table: Table, key: bytes) -> bool:
        cursor = self._cursors[table]
        try:
            if not cursor.set_key(key):
                return False
            cursor.delete()
        except lmdb.Error as error:
            self._fail(error, table, key)
        self.dirty_bytes += ROW_OVERHEAD_BYTES
        return True

    def delete_many(self, table: Table, keys: Iterable[bytes]) -> int:
        cursor = self._cursors[table]
        here, set_key, delete = cursor.key, cursor.set_key, cursor.delete
        deleted = 0
        key = b""
        try:
            for key in keys:
                # A cursor that has deleted stands on the next row: of a run of rows only the first is searched for.
                if here() == key != b"" or set_key(key):
                    delete()
                    deleted += 1
        except lmdb.Error as error:
            self._fail(error, table, key)
        self.dirty_bytes += deleted * ROW_OVERHEAD_BYTES
        return deleted


class LmdbStore:
    """``open`` it; plays ``Store``. The data directory must be locked by the caller."""

    def __init__(self, disk: RealDisk, directory: str, clock: Clock, map_bytes: int) -> None:
        self._disk = disk
        self._directory = directory
        self._path = disk.real_path(f"{directory}/{lmdb_file.FILE_NAME}")
        self._clock = clock
        self._map_bytes = map_bytes
        self._closed = False
        self._failure: str | None = None
        self._is_map_full = False  # the transaction is: LMDB takes no more of it
        self._readers: list[LmdbCopy] = []
        self._readers_ended = 0
        self._reader_check_ms = 0
        self._checkpoints = 0
        self._checkpoint_ms_last = 0.0
        self._checkpoint_ms_max = 0.0
        self._txn = LmdbTxn(self)
        self._open()

    @staticmethod
    def open(
        disk: RealDisk,
        directory: str,
        clock: Clock,
        *,
        map_bytes: int = limits.MAP_BYTES_INITIAL,
        needs_copy_support: bool = False,
    ) -> LmdbStore:
        """Open the store in ``directory`` below the data directory, made if it is not there.
        is_copied: other nodes may need its state.

        Raises DataDamaged (the file is no store, or fails its checks), StorageFailed (the disk does not let us),
        Unsupported (written by a newer version; or lmdb cannot copy it).
        """
        if needs_copy_support:
            lmdb_copy.check_build()
        return LmdbStore(disk, directory, clock, map_bytes)

    def _open(self) -> None:
        disk, directory, path = self._disk, self._directory, self._path
        file: RealFile | None = None
        environment: lmdb.Environment | None = None
        try:
            if not disk.exists(directory):
                lmdb_file.create_store(disk, directory, self._map_bytes)
            disk.sync_directory()
            file = lmdb_file.open_file(disk, f"{directory}/{lmdb_file.FILE_NAME}")
            lmdb_file.extend_file(file, path)
            environment = lmdb_file.open_environment(disk.real_path(directory), self._map_bytes)
            environment.sync(True)
            self._environment, self._file = environment, file
            self._page_bytes: int = environment.stat()["psize"]
            self._databases = [environment.open_db(lmdb_file.table_name(table), create=False) for table in Table]
            self._begin()
            self._check_format()
            self._index = unpack_index(self._txn.get(Table.META, APPLIED_INDEX))
            self._ensure_capacity()
        except (lmdb.Error, OSError, DataDamaged, StorageFailed, Unsupported) as error:
            self._closed = True
            if environment is not None:
                environment.close()
            if file is not None:
                file.close()
            if isinstance(error, lmdb.Error):
                raise lmdb_file.translate_error(error, path) from error
            if isinstance(error, OSError):
                raise StorageFailed(f"cannot open the store {path}: {error.strerror}") from error
            raise

    @property
    def txn(self) -> LmdbTxn:
        return self._txn

    @property
    def checkpointed_index(self) -> int:
        return self._index

    @property
    def dirty_bytes(self) -> int:
        return self._txn.dirty_bytes

    def checkpoint(self, applied_index: int) -> None:
        if applied_index < self._index:
            raise AssertionError(f"the applied index decreased from {self._index} to {applied_index}")
        self._check_open()
        self._abort_readers(until_ms=self._clock.monotonic_ms())
        self._clear_stale_readers()
        if applied_index == self._index and not self._txn.dirty_bytes:
            return
        self._txn.put(Table.META, APPLIED_INDEX, pack_index(applied_index))
        start_s = self._clock.monotonic_s()
        try:
            self._inner.commit()
        except lmdb.MapFullError as error:
            self._begin()
            raise StoreFull from error
        except lmdb.Error as error:
            is_full = self._disk.free_bytes() < limits.MIB  # LMDB calls a write that was cut short an I/O error
            why = "the disk is full" if is_full else error
            raise self._record_failure(
                StorageFailed(f"cannot write the checkpoint at index {applied_index} to {self._path}: {why}")
            ) from error
        self._index = applied_index
        self._checkpoints += 1
        self._checkpoint_ms_last = (self._clock.monotonic_s() - start_s) * 1000
        self._checkpoint_ms_max = max(self._checkpoint_ms_max, self._checkpoint_ms_last)
        self._begin()
        self._ensure_capacity()

    def rollback(self) -> None:
        self._check_open()
        self._abort_readers(until_ms=None)  # else the abort waits for as long as a copy takes
        self._inner.abort()
        self._begin()

    def grow(self) -> None:
        self._check_open()
        if self._txn.dirty_bytes:
            raise AssertionError("cannot grow the store with uncommitted changes: call rollback() first")
        map_bytes = self._environment.info()["map_size"]
        self._resize(map_bytes + min(map_bytes, MAP_GROWTH_BYTES_MAX))

    def copy(self, limit_ms: int) -> LmdbCopy:
        txn = self._begin_reading()
        end_ms = self._clock.monotonic_ms() + limit_ms
        copy = LmdbCopy(self._environment, txn, self._index, end_ms, self._path, self.fail, self._remove_reader)
        self._readers.append(copy)
        return copy

    def _begin_reading(self) -> lmdb.Transaction:
        """Raises Backpressure."""
        self._check_open()
        if len(self._readers) >= READERS_MAX:
            raise Backpressure(
                f"{READERS_MAX} snapshots or backups are already being copied. Retry later", retry_after=1
            )
        try:
            return self._environment.begin(write=False)
        except lmdb.ReadersFullError as error:
            raise Backpressure(
                "other processes are using all reader slots of the store. Retry later", retry_after=1
            ) from error

    def _remove_reader(self, reader: LmdbCopy) -> None:
        if reader in self._readers:
            self._readers.remove(reader)

    def intake(self) -> LmdbIntake:
        self._check_open()
        local = self._txn.scan(Table.META, LOCAL_PREFIX, prefix_end(LOCAL_PREFIX), LOCAL_ROWS_MAX)
        return LmdbIntake(self._disk, self._directory + lmdb_file.INTAKE_SUFFIX, self._map_bytes, local)

    def adopt(self, intake: StoreIntake) -> None:
        assert isinstance(intake, LmdbIntake)
        self._check_open()
        self._abort_readers(until_ms=None)
        self._inner.abort()
        self._environment.close()
        self._file.close()
        self._closed = True  # until it is open again
        try:
            intake.move_into(self._directory)
        except OSError as error:
            raise StorageFailed(f"cannot replace the store {self._path} with the snapshot: {error.strerror}") from error
        self._closed = False
        self._open()

    def statistics(self) -> StoreStatistics:
        self._check_open()
        info = self._environment.info()
        stats = [self._inner.stat(database) for database in self._databases]
        pages = sum(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats)
        return StoreStatistics(
            map_bytes=info["map_size"],
            file_bytes=(info["last_pgno"] + 1) * self._page_bytes,
            used_bytes=pages * self._page_bytes,
            dirty_bytes=self._txn.dirty_bytes,
            rows={table.name.lower(): stat["entries"] for table, stat in zip(Table, stats, strict=True)},
            checkpointed_index=self._index,
            checkpoints=self._checkpoints,
            checkpoint_ms_last=self._checkpoint_ms_last,
            checkpoint_ms_max=self._checkpoint_ms_max,
            readers=len(self._readers),
            readers_ended=self._readers_ended,
        )

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._abort_readers(until_ms=None)
        self._inner.abort()
        self._environment.close()
        self._file.close()

    # ---- inside -----------------------------------------------------------------------------------

    def fail(self, error: lmdb.Error) -> NoReturn:
        """Turn what a read or write met into what the caller handles; all but a full map closes the store."""
        if isinstance(error, lmdb.MapFullError) or (self._is_map_full and isinstance(error, lmdb.BadTxnError)):
            self._is_map_full = True
            raise StoreFull from error
        if self._failure is not None:  # this error only follows from it
            raise StorageFailed(self._failure) from error
        raise self._record_failure(lmdb_file.translate_error(error, self._path)) from error

    def _check_open(self) -> None:
        if self._failure is not None or self._closed:
            raise StorageFailed(
                f"the store {self._path} is closed{'' if self._failure is None else ' because of an earlier error'}"
            )

    def _record_failure(self, failure: DataDamaged | StorageFailed) -> DataDamaged | StorageFailed:
        """Nothing is read or written from now on."""
        self._failure = failure.message
        return failure

    def _begin(self) -> None:
        try:
            self._inner = self._environment.begin(write=True)
            self._txn.rebind(self._inner, self._databases)
        except lmdb.Error as error:
            raise self._record_failure(lmdb_file.translate_error(error, self._path)) from error
        self._is_map_full = False

    def _check_format(self) -> None:
        found = self._txn.get(Table.META, STORE_FORMAT_KEY)
        if found is None:
            raise lmdb_file.build_corruption_error(self._path, "the format number is missing")
        if (number := int.from_bytes(found, "big")) != STORE_FORMAT:
            raise Unsupported(
                f"{self._path} has store format {number}, but this version supports only format {STORE_FORMAT}. Run "
                "the version of tq that wrote it"
            )

    def _ensure_capacity(self) -> None:
        """Behind a commit: the file as long as it says it is, and the map ahead of it.

        Growth ends copies, so while one is made it waits for a later checkpoint or a StoreFull.
        """
        info = self._environment.info()
        need = (info["last_pgno"] + 1) * self._page_bytes
        try:
            if self._file.size() < need:
                self._file.truncate(need)
        except OSError as error:
            raise self._record_failure(
                StorageFailed(f"cannot extend the store {self._path} to {need} bytes: {error.strerror}")
            ) from error
        while self._environment.info()["map_size"] - need < limits.MAP_HEADROOM_BYTES and not self._readers:
            self.grow()

    def _resize(self, map_bytes: int) -> None:
        self._abort_readers(until_ms=None)
        self._inner.abort()
        try:
            self._environment.set_mapsize(map_bytes)
        except lmdb.Error as error:
            raise self._record_failure(
                StorageFailed(f"cannot grow the memory map of {self._path} to {map_bytes} bytes: {error}")
            ) from error
        self._begin()

    def _abort_readers(self, until_ms: int | None) -> None:
        """End those whose time is up; all, with None."""
        for reader in list(self._readers):
            if until_ms is None or reader.deadline_ms <= until_ms:
                self._readers.remove(reader)
                self._readers_ended += 1
                reader.abort()

    def _clear_stale_readers(self) -> None:
        """A process that was killed while it read would keep pages from being used
        again until nobody has the file open."""
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._reader_check_ms:
            self._reader_check_ms = now_ms + READER_CHECK_MS
            self._environment.reader_check()
