"""Creates, opens and validates the LMDB data file. ``lmdb_store.py`` explains why each step is needed."""

from __future__ import annotations

import sys
from typing import Final

import lmdb
import lmdb.verify

from tq.errors import DataDamaged, StorageFailed
from tq.store.store import READERS_MAX, STORE_FORMAT, STORE_FORMAT_KEY
from tq.store.tables import Table
from tq.system import RealDisk, RealFile

FILE_NAME: Final = "data.mdb"
LOCK_NAME: Final = "lock.mdb"
UNFINISHED_SUFFIX: Final = ".new"
INTAKE_SUFFIX: Final = ".next"
MAP_GROWTH_BYTES_MAX: Final = 16 << 30  # the map doubles, but grows by at most this much at a time
READERS_FOREIGN_MAX: Final = 16  # reader slots for other processes, such as `python -m lmdb copy`

# The fields of meta pages 0 and 1 that determine the file's length (LMDB 0.9, data version 1).
META_BYTES: Final = 152
META_MAGIC_AT: Final = slice(16, 20)
META_MAGIC: Final = (0xBEEFC0DE).to_bytes(4, sys.byteorder)
META_PAGE_SIZE_AT: Final = slice(40, 44)
META_LAST_PAGE_AT: Final = slice(136, 144)

CORRUPTION_ERRORS: Final = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.IncompatibleError,
    lmdb.NotFoundError,  # a table is missing, although all are created with the file
    lmdb.BadTxnError,  # follows an earlier error; LmdbStore.fail handles a full map separately
)


def table_name(table: Table) -> bytes:
    return table.name.lower().encode()


def open_environment(real_directory: str, map_bytes: int) -> lmdb.Environment:
    """Open the LMDB database in a directory, with the sync settings that keep commits intact after a power loss.

    ``real_directory`` is a path in the operating system's file system. ``map_bytes`` is the size of the memory map,
    which limits the size of the database. ``lib_version=0`` selects the 0.9 series of LMDB.
    """
    return lmdb.open(
        real_directory,
        mode=0o600,
        map_size=map_bytes,
        max_dbs=len(Table),
        max_readers=READERS_MAX + READERS_FOREIGN_MAX,
        sync=True,
        metasync=True,
        writemap=False,
        lib_version=0,
    )


def create_store(disk: RealDisk, directory: str, map_bytes: int) -> None:
    """Create an empty store atomically, so that a power loss leaves either a complete store or none."""
    unfinished = directory + UNFINISHED_SUFFIX
    for name in disk.list(unfinished):
        disk.remove(f"{unfinished}/{name}")
    disk.make_directory(unfinished)
    environment = open_environment(disk.real_path(unfinished), map_bytes)
    try:
        databases = [environment.open_db(table_name(table)) for table in Table]
        with environment.begin(write=True) as txn:
            txn.put(STORE_FORMAT_KEY, STORE_FORMAT.to_bytes(4, "big"), db=databases[Table.META])
    finally:
        environment.close()
    file = disk.open(f"{unfinished}/{FILE_NAME}")
    try:
        file.sync()
    finally:
        file.close()
    disk.sync_directory(unfinished)
    disk.rename(unfinished, directory)


def open_file(disk: RealDisk, path: str) -> RealFile:
    """Open the store's data file. Raises DataDamaged if it is missing."""
    try:
        return disk.open(path)
    except FileNotFoundError as error:
        raise build_corruption_error(disk.real_path(path), "the file is missing") from error


def extend_file(file: RealFile, path: str) -> None:
    """Extend an LMDB file to the length that its two header (meta) pages declare.

    The file can be shorter than that if its last pages are unused. LMDB maps the file into memory, so reading beyond
    its end would kill the process with SIGBUS. Raises DataDamaged if the header is invalid, if a missing page is in
    use, or if the declared length is implausibly large.
    """
    size = file.size()
    head = file.read(0, META_BYTES)
    page_bytes = int.from_bytes(head[META_PAGE_SIZE_AT], sys.byteorder)
    metas = [head, file.read(page_bytes, META_BYTES)]
    if any(len(meta) < META_BYTES or meta[META_MAGIC_AT] != META_MAGIC for meta in metas):
        raise build_corruption_error(path, "the file has no valid LMDB header")
    last_page = max(int.from_bytes(meta[META_LAST_PAGE_AT], sys.byteorder) for meta in metas)
    required_bytes = (last_page + 1) * page_bytes
    if required_bytes <= size:
        return
    problem = find_structure_problem(path)
    if problem is not None or required_bytes > size + MAP_GROWTH_BYTES_MAX:
        raise build_corruption_error(
            path, f"the file has {size} bytes, but its header requires {required_bytes} ({problem})"
        )
    file.truncate(required_bytes)


def find_structure_problem(path: str) -> str | None:
    """Verify a whole store that is not being written, and return its first problem or None. ``path`` is its file or
    directory.
    """
    try:
        problems: list[str] = lmdb.verify.verify(path)  # type: ignore[no-untyped-call]  # No type stub.
    except lmdb.verify.VerifyError as error:
        return str(error)
    return problems[0] if problems else None


def build_corruption_error(path: str, problem: str) -> DataDamaged:
    return DataDamaged(
        f"the store {path} is corrupt: {problem}. To inspect it, run `python -m lmdb verify DIRECTORY` on a copy of its "
        "directory. If the journal in raft/ still starts at entry 1, move the store's directory aside and restart "
        "the broker, which rebuilds the store from the journal. Otherwise, run `tq cluster rebuild` on a cluster "
        "node, or restore a backup on a single node"
    )


def translate_error(error: lmdb.Error, path: str) -> DataDamaged | StorageFailed:
    """Convert an LMDB error to DataDamaged if it indicates corruption, or else to StorageFailed."""
    if isinstance(error, CORRUPTION_ERRORS):
        return build_corruption_error(path, str(error))
    return StorageFailed(f"cannot access the store {path}: {error}")
