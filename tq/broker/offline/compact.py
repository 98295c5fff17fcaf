"""Returns the unused space in a stopped node's store to the file system.

The store is replaced with a copy of itself, in the same way as with a snapshot. The copy has the same state and log
index, so the journal is not involved. A crash leaves either the old file or the new one, and the next start or
compaction deletes an unfinished copy.

The copy gains row checksums if the store has none, unless the node may still return to an old release.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import attrs

from tq.broker.offline.read_tasks import lock_data_dir
from tq.broker.replica import damage_marker
from tq.errors import DiskFull, StorageFailed
from tq.statemachine import format_version
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.store.lmdb_copy import LmdbCopy
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY, STORE_FORMAT
from tq.store.tables import Table
from tq.store.txn import Pair
from tq.system import Clock
from tq.util.quantities import format_bytes


@attrs.frozen
class CompactionResult:
    """The size of the store's file before and after a compaction, in bytes, and its store format."""

    old_bytes: int
    new_bytes: int
    old_format: int
    new_format: int


def compact(root: str, clock: Clock, on_progress: Callable[[int, int], None]) -> CompactionResult:
    """Rewrite the store in the data directory ``root`` without its unused pages.

    ``on_progress`` receives the bytes copied so far and the estimated total.

    Raises:
        ConfigError: ``root`` is not a data directory, or a broker is using it.
        DiskFull: The copy does not fit on the disk.
        DataDamaged, StorageFailed, Unsupported: The store cannot be read or written.
    """
    with lock_data_dir(root) as disk, closing(LmdbStore.open(disk, STORE_DIRECTORY, clock)) as store:
        damage_marker.check(disk)
        before = store.statistics()
        try:
            store.intake().drop()  # An unfinished copy must not count as used space.
            disk.reserve(0)  # The broker sets this space aside again when it starts.
            if (free_bytes := disk.free_bytes()) < before.used_bytes:
                raise DiskFull(
                    f"cannot compact {root}: the new file needs {format_bytes(before.used_bytes)}, but only "
                    f"{format_bytes(free_bytes)} are free. Purge tasks or enlarge the disk first. In a cluster, you "
                    "can instead run `tq cluster rebuild` and delete the old files"
                )
            replace_with_copy(store, store, lambda copied_bytes: on_progress(copied_bytes, before.used_bytes))
        except OSError as error:
            raise StorageFailed(f"cannot compact {root}: {error.strerror or error}. The store is unchanged") from error
        return CompactionResult(before.file_bytes, store.statistics().file_bytes, before.format, store.format)


def replace_with_copy(
    target: LmdbStore, source: LmdbStore, on_progress: Callable[[int], None] = lambda _copied_bytes: None
) -> None:
    """Durably replace the state of ``target`` with a verified, compact copy of ``source``, which may be the same store.

    Raises DataDamaged, StorageFailed, Unsupported or OSError.
    """
    intake = target.intake()
    with_checksums = source.format == STORE_FORMAT or format_version.load(source.txn) >= OLDEST_LIVE
    with ExitStack() as undo:
        undo.callback(intake.drop)
        with closing(source.copy()) as copy:
            intake.write_rows(_read_rows(copy, on_progress), with_checksums=with_checksums)
        intake.finish(source.checkpointed_index)
        undo.pop_all()
    target.adopt(intake)()


def _read_rows(copy: LmdbCopy, on_progress: Callable[[int], None]) -> Iterator[tuple[Table, list[Pair]]]:
    copied_bytes = 0
    for table, rows in copy.read_rows():
        yield table, rows
        copied_bytes += sum([len(key) + len(value) for key, value in rows])
        on_progress(copied_bytes)
