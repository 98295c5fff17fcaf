"""The interface of a store, which ``LmdbStore`` and ``MemoryStore`` implement.

The journal is the write-ahead log, and the store holds the state that results from applying it. One write transaction
stays open across many entries, and its changes are immediately visible to its thread. A **checkpoint** makes them
durable together with the index of the last applied entry. A restart applies the journal again from there. The store may
therefore lose any changes after its last checkpoint, but nothing else, and no response waits for a checkpoint.

A checkpoint has two parts. Its **commit** ends the transaction without waiting for the disk, and its **sync** can then
run on another thread. Only one checkpoint is in progress at a time.

- ``store.txn`` is the same object for the store's lifetime. Checkpoints and rollbacks replace the underlying
  transaction.
- All calls come from one thread, except where a copy or an intake states otherwise.
- After ``StoreFull``, the transaction is unusable. The caller must call ``rollback()`` and ``grow()``, and then reapply
  the entries after ``committed_index``. ``StorageFailed`` and ``DataDamaged`` close the store permanently,
  unless a copy raises ``DataDamaged``. That only sets ``finding``.
- A copy contains the last commit. While it is open, the store cannot reuse the pages that it frees, so the caller must
  watch the free disk space. Growth or a rollback aborts it, and its ``read`` then raises ``CopyAborted``.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, Protocol

from attrs import frozen

from tq import limits
from tq.errors import DataDamaged, StorageFailed
from tq.store.tables import Table
from tq.store.txn import Txn

STORE_DIRECTORY: Final = "store"  # Within a node's data directory.
APPLIED_INDEX: Final = b"applied_index"  # META: the last entry in the checkpoint, 8 bytes, big-endian
STORE_FORMAT_KEY: Final = b"store.format"  # META: STORE_FORMAT, 4 bytes, big-endian
STORE_FORMAT: Final = 2  # Every row has a checksum.
KEY_BYTES_MAX: Final = 511  # LMDB's limit
VERIFY_AHEAD_BYTES: Final = 128 * limits.MIB
"""The lead of a copy's verification. LMDB works two buffers ahead of its reader, and each can end in a large row."""
READERS_MAX: Final = 32


class StoreFull(Exception):
    """The memory map is full. Roll back, grow the store, and apply the entries again."""


class CopyAborted(Exception):
    """The store had to grow, roll back or close during a copy. Start another copy."""


class CopyFailed(Exception):
    """The store cannot be copied in its current state. It remains usable otherwise."""


class BadKey(ValueError):
    """A key is empty or longer than ``KEY_BYTES_MAX``, which is a bug in the code that built it."""

    def __init__(self, table: Table, key: bytes) -> None:
        super().__init__(f"a key in table {table.name} has {len(key)} bytes, but must have 1 to {KEY_BYTES_MAX}")


@frozen
class StoreStatistics:
    """The store's sizes and counters. ``file_bytes`` includes unused pages, which are reused later."""

    format: int
    map_bytes: int
    file_bytes: int
    used_bytes: int
    table_bytes: dict[str, int]  # each table's part of ``used_bytes``
    dirty_bytes: int
    rows: dict[str, int]  # the row count of each table, including uncommitted changes
    checkpointed_index: int
    checkpoints: int  # since the store was opened
    checkpoint_ms_last: float
    checkpoint_ms_max: float
    readers: int
    readers_ended: int  # copies that the store aborted


class RowPosition(NamedTuple):
    """A position among all rows of a store. The default precedes the first row."""

    table: int = 0
    key: bytes = b""


class StoreCopy(Protocol):
    """A byte stream of one checkpoint, for ``Store.intake`` of another store of the same kind."""

    @property
    def applied_index(self) -> int:
        """The index of the last log entry whose effects the copy contains."""

    def measure(self) -> int:
        """Return the stream's length without reading it, on the thread that reads. Raises the errors of ``verify``."""
        ...

    def verify(self) -> Iterator[int]:
        """Check every row in the order of the stream, and yield how many of its bytes each short step has checked.

        A corrupt row can crash ``read``, which works ahead. Stay ``VERIFY_AHEAD_BYTES`` ahead of it, on the same
        thread. Raises CopyAborted or DataDamaged.
        """
        ...

    def verify_part(self, start: RowPosition, size: int) -> RowPosition | None:
        """Check about ``size`` bytes of the rows after ``start``. Return the last one, or None at the store's end.

        Raises CopyAborted or DataDamaged.
        """
        ...

    def read(self) -> bytes:
        """Return the next bytes, or no bytes at the end. One thread other than the store's may call this.

        Raises CopyAborted, CopyFailed or DataDamaged.
        """
        ...

    def rewind(self) -> None:
        """Make ``read`` return the same bytes again from the start. Call this on the thread that reads.

        This can wait for the disk. Afterwards, ``close`` does not.
        """
        ...

    def close(self) -> None:
        """End the copy, interrupting any blocked ``read``. Call this on the store's thread. It may be called twice."""
        ...


class StoreIntake(Protocol):
    """The staging area for an incoming snapshot. One thread other than the store's may use it."""

    def link(self, path: str) -> bool:
        """Use the file ``path`` in the data directory as the whole snapshot, without copying it. Raises OSError.

        Return False if that is not possible, and the caller must ``write`` the snapshot. Otherwise, the file becomes
        the store's own file, and changes with the store after ``adopt``.
        """
        ...

    def write(self, data: bytes) -> None:
        """Append the next bytes of the snapshot. Raises OSError."""
        ...

    def finish(self, applied_index: int) -> None:
        """Make the complete snapshot durable, and check that it holds the state at ``applied_index``.

        Raises DataDamaged, Unsupported (for another store format), StorageFailed or OSError.
        """
        ...

    def read_meta(self, key: bytes) -> bytes | None:
        """Return a row of the finished snapshot's META table. Raises DataDamaged or StorageFailed."""
        ...

    def add_checksums(self, on_progress: Callable[[int], None]) -> None:
        """Convert the finished snapshot to ``STORE_FORMAT``, unless the disk has no space for a second copy.

        ``on_progress`` receives the bytes of each converted batch. The exceptions are those of ``finish``.
        """
        ...

    def install(self) -> None:
        """Durably make the finished snapshot the state that the store has after a restart. Raises StorageFailed.

        The store must not be changed between this call and ``adopt``. It keeps serving its old state until then.
        """
        ...

    def drop(self) -> None:
        """Discard the snapshot. Raises OSError."""
        ...


class Store(Protocol):
    """The state machine's tables, with checkpoints and snapshots. Once it is closed, its operations raise
    StorageFailed.
    """

    @property
    def txn(self) -> Txn:
        """The open write transaction, which is always the same object."""
        ...

    @property
    def checkpointed_index(self) -> int:
        """The last log entry whose effects are durable, or 0 in a new store."""
        ...

    @property
    def committed_index(self) -> int:
        """The last log entry in the last commit. It is above ``checkpointed_index`` until that commit is synced."""
        ...

    @property
    def dirty_bytes(self) -> int:
        """An estimate of how much the next checkpoint must write."""
        ...

    @property
    def sync_latency_ms(self) -> float:
        """How long the disk took to sync a small write during the last checkpoint."""
        ...

    @property
    def format(self) -> int:
        """The store format of the open transaction."""
        ...

    @property
    def failure(self) -> DataDamaged | StorageFailed | None:
        """The error that has closed the store, if any."""
        ...

    @property
    def finding(self) -> str | None:
        """A description of corruption that was found without closing the store. It lasts until ``adopt``."""
        ...

    def add_checksums_if_small(self) -> None:
        """Convert the store to ``STORE_FORMAT`` in the open transaction, unless that would take long.

        Releases before 0.6.0 can then neither open the store nor install its snapshots. Raises StoreFull.
        """
        ...

    def begin_checkpoint(self, applied_index: int) -> Callable[[], None] | None:
        """Commit all changes together with ``applied_index``, which must not decrease, and return the sync job.

        Any thread may run the job. Call ``end_checkpoint`` before beginning another checkpoint. The result is None if
        nothing has changed. The first checkpoint after opening may only prepare the store and commit nothing. The
        memory map grows if its headroom is low.

        Raises:
            StoreFull: the map is full.
            StorageFailed: the disk is full or broken, and the node must stop.
        """
        ...

    def end_checkpoint(self) -> None:
        """Finish the checkpoint in progress, if any. This blocks unless its job has already run.

        Raises StorageFailed if the sync failed, and the node must then stop.
        """
        ...

    def checkpoint(self, applied_index: int) -> None:
        """Make all changes durable on the calling thread. Raises the same errors as ``begin_checkpoint``."""
        ...

    def rollback(self) -> None:
        """Discard every change since the last commit. This may abort running copies."""
        ...

    def grow(self) -> None:
        """Enlarge the memory map. Call this after ``rollback`` and before the next change."""
        ...

    def copy(self) -> StoreCopy:
        """Start a copy of the last commit, for a snapshot or a backup. The caller reads the copy and must close it.

        Raises Backpressure if ``READERS_MAX`` copies are already open.
        """
        ...

    def intake(self) -> StoreIntake:
        """Create a staging area for a snapshot that will replace this store's state."""
        ...

    def adopt(self, intake: StoreIntake) -> Callable[[], None]:
        """Atomically and durably replace the state with the finished snapshot in ``intake``. Raises StorageFailed.

        This does not wait for the disk if ``intake.install`` was called and no checkpoint is in progress. Running
        copies are aborted, and ``txn`` remains the same object.

        Return a job that frees the old state, which can be slow. The caller must run it, on any thread.
        """
        ...

    def statistics(self) -> StoreStatistics:
        """Return the current sizes and counters."""
        ...

    def close(self) -> None:
        """Discard the changes since the last checkpoint, and release all resources. This may be called twice."""
        ...


def pack_index(index: int) -> bytes:
    """Encode a log index as the eight bytes in which it is stored."""
    return index.to_bytes(8, "big")


def unpack_index(value: bytes | None) -> int:
    """Decode a stored log index. A missing value means 0."""
    return 0 if value is None else int.from_bytes(value, "big")
