"""Receives a snapshot into a staging LMDB file, which then replaces the store's own file.

The file is the output of ``LmdbCopy``. Its length, format and index are validated without changing it. A snapshot that
is already in the data directory is hard-linked instead of copied, so that it needs no further space and keeps its own
name until the installation has finished.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import lmdb

from tq import limits, portability
from tq.errors import StorageFailed
from tq.store import lmdb_file, lmdb_rows
from tq.store.store import STORE_FORMAT_KEY
from tq.store.tables import Table
from tq.store.txn import Pair
from tq.system import RealDisk, RealFile

CONVERSION_SPACE_FACTOR = 2  # The converted file is larger than the original, and the log grows in the meantime.
SYNC_BYTES = 16 * limits.MIB  # sync this often, so that the final sync is short


class LmdbIntake:
    """The ``StoreIntake`` for LMDB: a file that will replace the data file of the store in ``store_directory``."""

    def __init__(self, disk: RealDisk, store_directory: str) -> None:
        self._disk = disk
        self._store_directory = store_directory
        self._directory = directory = store_directory + lmdb_file.INTAKE_SUFFIX
        self._is_installed = False
        self._path = f"{directory}/{lmdb_file.FILE_NAME}"
        self._file: RealFile | None = None
        self._unsynced_bytes = 0

    def link(self, path: str) -> bool:
        self._create_directory()
        # The file ends up in the store's directory, where root must be able to trust the link too.
        store_path = self._disk.real_path(f"{self._store_directory}/{lmdb_file.FILE_NAME}")
        if not (portability.is_stable_path(store_path) and self._disk.try_link(path, self._path)):
            return False  # Any lasting problem recurs when the file is copied.
        self._file = self._disk.open(self._path)
        return True

    def write(self, data: bytes) -> None:
        """Append the next bytes of the snapshot. The file is synced periodically, so that the final sync is short."""
        if self._file is None:
            self._file = self._create()
        self._file.append(data)
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= SYNC_BYTES:
            self._unsynced_bytes = 0
            self._file.sync()

    def write_rows(self, batches: Iterable[tuple[Table, list[Pair]]], *, with_checksums: bool) -> None:
        """Build the whole file from rows in key order, instead of from a copy. Raises StorageFailed or OSError."""
        self._create_directory()
        directory = self._disk.real_path(self._directory)
        try:
            with lmdb_file.open_environment(directory, limits.MAP_BYTES_INITIAL, sync=False) as environment:
                databases = [environment.open_db(lmdb_file.table_name(table)) for table in Table]
                self._file = file = self._disk.open(self._path)
                for table, rows in batches:
                    if environment.info()["map_size"] < file.size() + limits.MAP_HEADROOM_BYTES:
                        environment.set_mapsize(file.size() + 2 * limits.MAP_HEADROOM_BYTES)
                    with environment.begin(databases[table], write=True) as txn:
                        stored = lmdb_rows.add_checksums(table, rows) if with_checksums else rows
                        _consumed, added = txn.cursor().putmulti(stored, append=True)
                    if added != len(rows):
                        raise AssertionError(f"the rows for table {table.name} are out of order")
        except lmdb.Error as error:
            raise StorageFailed(f"cannot write the new store in {directory}: {error}") from error

    def finish(self, applied_index: int) -> None:
        """Sync the fully received snapshot, and check that it holds the state at ``applied_index``."""
        file = self._file if self._file is not None else self._create()
        real_path = self._disk.real_path(self._path)
        # The file may lack unused pages at its end. Add them, because LMDB crashes if it reads past the end of the
        # file.
        lmdb_file.extend_file(file, real_path)
        file.sync()
        file.close()
        self._file = None
        with self._read() as (txn, databases):
            lmdb_file.check_format(txn.get(STORE_FORMAT_KEY), real_path)
            snapshot_index = lmdb_file.read_applied_index(txn, databases[Table.META])
        if snapshot_index != applied_index:
            raise lmdb_file.build_corruption_error(
                real_path, f"the snapshot is at log index {snapshot_index}, expected {applied_index}"
            )

    def read_meta(self, key: bytes) -> bytes | None:
        with self._read() as (txn, databases):
            return lmdb_rows.read_meta(txn, databases[Table.META], key)

    def add_checksums(self, on_progress: Callable[[int], None]) -> None:
        with self._read() as (txn, databases):
            needed_bytes = CONVERSION_SPACE_FACTOR * os.path.getsize(self._disk.real_path(self._path))
            if lmdb_rows.has_checksums(txn, databases[Table.META]) or self._disk.free_bytes() < needed_bytes:
                return

            def read_rows() -> Iterator[tuple[Table, list[Pair]]]:
                for table in Table:
                    for batch in lmdb_rows.read_batches(txn, databases, table):
                        yield table, batch.to_rows()
                        on_progress(batch.size)

            applied_index = lmdb_file.read_applied_index(txn, databases[Table.META])
            # This unlinks the snapshot from the staging directory, but the open transaction can still read it.
            self.write_rows(read_rows(), with_checksums=True)
        self.finish(applied_index)

    def drop(self) -> None:
        """Close and delete the staging file and its directory."""
        if self._file is not None:
            self._file.close()
            self._file = None
        for name in self._disk.list(self._directory):
            self._disk.remove(f"{self._directory}/{name}")
        if self._disk.exists(self._directory):
            self._disk.remove(self._directory)

    def install(self) -> None:
        """Rename the staging file over the store's data file, unless that was already done.

        An open store keeps using the old file. Its LMDB lock file belongs to that file, so it is deleted first.
        """
        if self._is_installed:
            return
        disk, directory = self._disk, self._store_directory
        lock, path = f"{directory}/{lmdb_file.LOCK_NAME}", f"{directory}/{lmdb_file.FILE_NAME}"
        try:
            if disk.exists(lock):
                disk.remove(lock)
            disk.rename(self._path, path)
            disk.sync_directory(directory)
            self.drop()
        except OSError as error:
            raise StorageFailed(f"cannot replace the store {disk.real_path(path)}: {error.strerror}") from error
        self._is_installed = True

    def _create(self) -> RealFile:
        self._create_directory()
        return self._disk.open(self._path, create=True)

    def _create_directory(self) -> None:
        self.drop()  # remove the leftovers of an interrupted intake
        self._disk.make_directory(self._directory)

    @contextmanager
    def _read(self) -> Iterator[tuple[lmdb.Transaction[bytes], list[lmdb_rows.Database]]]:
        """Open the staging file, and yield a transaction on its META table together with all tables."""
        try:
            with lmdb_file.open_read_only(self._disk.real_path(self._directory)) as environment:
                databases = [environment.open_db(lmdb_file.table_name(table), create=False) for table in Table]
                with environment.begin(db=databases[Table.META]) as txn:
                    yield txn, databases
        except lmdb.Error as error:
            raise lmdb_file.translate_error(error, self._disk.real_path(self._path)) from error
