"""Reads from the store of a broker that is running in another process."""

from __future__ import annotations

import lmdb

from tq.store import lmdb_file
from tq.store.store import APPLIED_INDEX, unpack_index
from tq.store.tables import Table
from tq.system import RealDisk


def read_committed_index(disk: RealDisk, directory: str) -> int:
    """Return the last log entry that the store's newest commit contains. Raises DataDamaged or StorageFailed."""
    try:
        with lmdb.open(disk.real_path(directory), readonly=True, create=False, max_dbs=1, lib_version=0) as environment:
            meta = environment.open_db(lmdb_file.table_name(Table.META), create=False)
            with environment.begin(meta) as txn:
                return unpack_index(txn.get(APPLIED_INDEX))
    except lmdb.Error as error:
        raise lmdb_file.translate_error(error, disk.real_path(f"{directory}/{lmdb_file.FILE_NAME}")) from error
