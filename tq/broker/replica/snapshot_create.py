"""The leader's side of a snapshot: made when a member needs one, kept while it is sent, removed when nobody reads it.

Theory
- It is a copy of the store's last checkpoint in a file of its own, because the store goes on and a snapshot must not
  change. It is made beside the loop, and not synced: a restart removes what is left of one.
- While it is made the log is not compacted above it (``hold_index``), or it would be of no use when it is there.
  From the offer on the node holds the log for as long as it sends. Both are bounded in time.
- One at a time: one that is no good any more goes before the next is made.
- It must not be the snapshot that fills the disk: below the watermark none is made, and one under way is given up.
"""

from __future__ import annotations

from tq import limits
from tq.broker.core.context import NodeContext
from tq.errors import Backpressure, StorageFailed
from tq.raft.snapshots import DIRECTORY, FileSource, SnapshotId, new_digest
from tq.store.store import CopyAborted, CopyFailed, StoreCopy
from tq.system import Clock, Disk, File

COPY_SUFFIX = ".copy"
DISK_CHECK_INTERVAL_BYTES = 32 * limits.MIB  # written between two looks at the free disk
OFFER_TURNS = 2  # after which the node has let go of what it was offered before


class LowDiskSpace(Exception):
    """The disk would be below its watermark."""


class OfferedSnapshot(FileSource):
    """A snapshot on offer. Knows when it was last of use."""

    def __init__(self, disk: Disk, path: str, snapshot_id: SnapshotId, clock: Clock) -> None:
        super().__init__(disk, path, snapshot_id)
        self._clock = clock
        self.last_read_ms = clock.monotonic_ms()

    def read(self, offset: int, count: int) -> bytes:
        self.last_read_ms = self._clock.monotonic_ms()
        return super().read(offset, count)


class SnapshotWriter:
    """One that is being written. ``run`` is the only part that runs elsewhere."""

    def __init__(self, copy: StoreCopy, term: int, disk: Disk, path: str, free_bytes_min: int, began_ms: int) -> None:
        self.copy = copy
        self.term = term
        self.path = path
        self.started_ms = began_ms
        self.size = 0
        self._disk = disk
        self._free_bytes_min = free_bytes_min
        self._digest = new_digest()
        self._file: File = disk.open(path, create=True)

    @property
    def id(self) -> SnapshotId:
        return SnapshotId(self.copy.applied_index, self.term, self.size, self._digest.digest())

    def run(self) -> None:
        """Raises ReaderEnded, CopyFailed, DataDamaged of the store; NoRoom, OSError of the disk."""
        look_at = 0
        while data := self.copy.read():
            if self.size >= look_at:
                look_at = self.size + DISK_CHECK_INTERVAL_BYTES
                if self._disk.free_bytes() < self._free_bytes_min:
                    raise LowDiskSpace
            self._file.append(data)
            self._digest.update(data)
            self.size += len(data)

    def close(self) -> None:
        self.copy.close()
        self._file.close()


class SnapshotCreator:
    def __init__(self, context: NodeContext) -> None:
        self._node, self._store, self._disk, self._clock = context.node, context.store, context.disk, context.clock
        self._background = context.new_background()
        self._free_bytes_min = context.config.limits.disk_free_min_bytes
        self._wake = context.wake
        self._log = context.log
        self._writer: SnapshotWriter | None = None
        self._source: OfferedSnapshot | None = None
        self._removal_turn: int | None = None  # then the source may go
        self._held_until_ms = 0
        self._retry_at_ms = 0
        self._turns = 0
        self.created_count = 0
        self.failed_count = 0
        self._remove_leftovers()

    def before_turn(self) -> None:
        self._turns += 1

    @property
    def hold_index(self) -> int | None:
        """Above it the log must not be compacted now."""
        if self._writer is not None:
            return self._writer.copy.applied_index
        if self._source is not None and self._clock.monotonic_ms() < self._held_until_ms:
            return self._source.id.index
        return None

    @property
    def offered(self) -> SnapshotId | None:
        return None if self._source is None else self._source.id

    @property
    def is_creating(self) -> bool:
        return self._writer is not None

    def tick(self) -> None:
        """Go on with what is under way, or begin. Raises DataDamaged, StorageFailed."""
        if self._writer is not None:
            self._poll_write(self._writer)
        elif self._source is not None:
            self._retire_if_unused(self._source)
        elif self._node.wants_snapshot and self._clock.monotonic_ms() >= self._retry_at_ms:
            self._start_write()

    def close(self) -> None:
        """The process ends."""
        if self._writer is not None:
            self._writer.copy.close()  # ends the job
        self._background.close()
        if self._writer is not None:
            self._writer.close()
            self._writer = None
        if self._source is not None:
            self._source.close()
            self._source = None

    # ---- one that is made ---------------------------------------------------------------------------

    def _start_write(self) -> None:
        node, store = self._node, self._store
        index, base_index = store.checkpointed_index, node.journal.base_index
        if index < base_index:
            return  # its own state is not there yet
        need = store.statistics().used_bytes
        if self._disk.free_bytes() - need < self._free_bytes_min:
            self._record_failure("not enough free disk space", need_bytes=need)
            return
        now_ms = self._clock.monotonic_ms()
        term = node.journal.term_at(index)
        path = f"{DIRECTORY}/{index:020d}-{term}{COPY_SUFFIX}"
        try:
            copy = store.copy(limits.SNAPSHOT_CREATE_MS_MAX)
        except Backpressure as error:
            self._record_failure(error.message)
            return
        try:
            self._disk.make_directory(DIRECTORY)  # this node may never have been sent one
            self._disk.sync_directory()
            self._writer = SnapshotWriter(copy, term, self._disk, path, self._free_bytes_min, now_ms)
        except OSError as error:
            copy.close()
            self._record_failure(f"cannot create {path}: {error.strerror}")
            return
        self._log.info("creating snapshot", index=index)
        self._background.start(self._writer.run)

    def _poll_write(self, making: SnapshotWriter) -> None:
        if not self._node.leader_term:  # not by its role: a leader may have to send one before it can commit anything
            making.copy.close()  # nobody will ask for it; the job ends
        try:
            if not self._background.poll():
                return
        except CopyAborted:
            self._abandon(making, "the copy of the store was interrupted, or this node is no longer the leader")
        except CopyFailed as error:
            self._abandon(making, str(error))
        except LowDiskSpace:
            self._abandon(making, "not enough free disk space")
        except OSError as error:
            self._abandon(making, f"cannot write {making.path}: {error.strerror}")
        else:
            self._offer(making)

    def _abandon(self, making: SnapshotWriter, why: str) -> None:
        self._writer = None
        making.close()
        remove_copy(self._disk, making.path)
        self._record_failure(why, bytes=making.size)

    def _record_failure(self, why: str, **facts: object) -> None:
        self.failed_count += 1
        self._retry_at_ms = self._clock.monotonic_ms() + limits.SNAPSHOT_RETRY_MS
        self._log.warning("failed to create a snapshot for a lagging node", reason=why, **facts)

    def _offer(self, making: SnapshotWriter) -> None:
        self._writer = None
        making.close()
        snapshot_id = making.id
        now_ms = self._clock.monotonic_ms()
        try:
            self._source = OfferedSnapshot(self._disk, making.path, snapshot_id, self._clock)
        except OSError as error:
            raise StorageFailed(f"cannot open snapshot {making.path}: {error.strerror or error}") from error
        self._held_until_ms = now_ms + limits.SNAPSHOT_OFFER_HOLD_MS
        self._node.offer_snapshot(self._source)
        self.created_count += 1
        self._log.info(
            "snapshot ready to send", index=snapshot_id.index, bytes=snapshot_id.size, ms=now_ms - making.started_ms
        )
        self._wake()

    # ---- one on offer -------------------------------------------------------------------------------

    def _retire_if_unused(self, source: OfferedSnapshot) -> None:
        if self._removal_turn is None:
            idle_ms = self._clock.monotonic_ms() - source.last_read_ms
            if not self._node.wants_snapshot and idle_ms < limits.SNAPSHOT_KEEP_MS:
                return
            self._node.offer_snapshot(None)
            self._removal_turn = self._turns + OFFER_TURNS
        elif self._turns >= self._removal_turn:
            self._source = self._removal_turn = None
            source.close()
            remove_copy(self._disk, source.path)
            return
        self._wake()

    def _remove_leftovers(self) -> None:
        for name in self._disk.list(DIRECTORY):
            if name.endswith(COPY_SUFFIX):
                remove_copy(self._disk, f"{DIRECTORY}/{name}")


def remove_copy(disk: Disk, path: str) -> None:
    """A copy, if it is still there. Raises StorageFailed: the disk is out of order."""
    try:
        if disk.exists(path):  # who follows now and installs another's has cleared the place
            disk.remove(path)
    except OSError as error:
        raise StorageFailed(f"cannot remove {path}: {error.strerror or error}") from error
