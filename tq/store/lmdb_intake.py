"""Receives a snapshot into a staging LMDB file, which then replaces the store's own file.

The file is the output of ``LmdbCopy``. Its length, format and index are validated, and the sender's node-local rows are
replaced with this node's.
"""

from __future__ import annotations

import lmdb

from tq import limits
from tq.errors import Unsupported
from tq.store import lmdb_file
from tq.store.store import APPLIED_INDEX, LOCAL_PREFIX, STORE_FORMAT, STORE_FORMAT_KEY, unpack_index
from tq.store.tables import Table
from tq.store.txn import Pair
from tq.system import RealDisk, RealFile

SYNC_BYTES = 16 * limits.MIB  # sync this often, so that the final sync is short


class LmdbIntake:
    """The staging file for an incoming snapshot, which implements ``StoreIntake`` for LMDB.

    ``local_rows`` are the META rows that belong to this node and survive the snapshot's installation.
    """

    def __init__(self, disk: RealDisk, directory: str, map_bytes: int, local_rows: list[Pair]) -> None:
        self._disk = disk
        self._directory = directory
        # The size of LMDB's memory map, which limits the size of the file.
        self._map_bytes = map_bytes
        # Rows that belong to this node and are not replicated. They are added to the snapshot.
        self._local_rows = local_rows
        self._path = f"{directory}/{lmdb_file.FILE_NAME}"
        self._file: RealFile | None = None
        self._unsynced_bytes = 0

    def write(self, data: bytes) -> None:
        """Append the next bytes of the snapshot. The file is synced periodically, so that the final sync is short."""
        if self._file is None:
            self._file = self._create()
        self._file.append(data)
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= SYNC_BYTES:
            self._unsynced_bytes = 0
            self._file.sync()

    def finish(self, applied_index: int) -> None:
        """Sync the fully received snapshot, check that it holds the state at ``applied_index``, and prepare it for use.

        A few rows of a store describe the node itself and are not replicated. The snapshot has the sender's, which are
        replaced with this node's.
        """
        file = self._file if self._file is not None else self._create()
        real_path = self._disk.real_path(self._path)
        # The file may lack unused pages at its end. Add them, because LMDB crashes if it reads past the end of the
        # file.
        lmdb_file.extend_file(file, real_path)
        file.sync()
        file.close()
        self._file = None
        try:
            environment = lmdb_file.open_environment(self._disk.real_path(self._directory), self._map_bytes)
            try:
                self._validate_and_localize(environment, applied_index, real_path)
            finally:
                environment.close()
        except lmdb.Error as error:
            raise lmdb_file.translate_error(error, real_path) from error

    def _validate_and_localize(self, environment: lmdb.Environment, applied_index: int, real_path: str) -> None:
        """Check the snapshot's format and index, and replace the sender's node-local rows with this node's."""
        databases = [environment.open_db(lmdb_file.table_name(table), create=False) for table in Table]
        meta = databases[Table.META]
        with environment.begin(write=True) as txn:
            store_format = int.from_bytes(txn.get(STORE_FORMAT_KEY, db=meta) or b"", "big")
            if store_format != STORE_FORMAT:
                raise Unsupported(
                    f"the snapshot has store format {store_format}, but this version supports only format {STORE_FORMAT}. "
                    "Run the version of tq that wrote it on all nodes"
                )
            snapshot_index = unpack_index(txn.get(APPLIED_INDEX, db=meta))
            if snapshot_index != applied_index:
                raise lmdb_file.build_corruption_error(
                    real_path, f"the snapshot is at log index {snapshot_index}, expected {applied_index}"
                )
            cursor = txn.cursor(meta)
            has_row = cursor.set_range(LOCAL_PREFIX)
            while has_row and bytes(cursor.key()).startswith(LOCAL_PREFIX):
                has_row = cursor.delete()
            for key, value in self._local_rows:
                txn.put(key, value, db=meta)

    def drop(self) -> None:
        """Close and delete the staging file and its directory."""
        if self._file is not None:
            self._file.close()
            self._file = None
        for name in self._disk.list(self._directory):
            self._disk.remove(f"{self._directory}/{name}")
        if self._disk.exists(self._directory):
            self._disk.remove(self._directory)

    def move_into(self, directory: str) -> None:
        """Make the received snapshot the data file of the store in ``directory``, and delete the staging directory.

        That store must be closed. Its LMDB lock file belongs to the old data file, so it is deleted first. Raises
        OSError.
        """
        disk = self._disk
        lock = f"{directory}/{lmdb_file.LOCK_NAME}"
        if disk.exists(lock):
            disk.remove(lock)
        disk.rename(self._path, f"{directory}/{lmdb_file.FILE_NAME}")
        disk.sync_directory(directory)
        self.drop()

    def _create(self) -> RealFile:
        """Create an empty staging file, and return it open."""
        self.drop()  # remove the leftovers of an interrupted intake
        self._disk.make_directory(self._directory)
        return self._disk.open(self._path, create=True)
