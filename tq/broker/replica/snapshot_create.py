"""Snapshot creation on the leader: creates a snapshot when a follower needs one, and deletes it when it is unused.

- A snapshot is a copy of the store's last checkpoint in its own file, because the store keeps changing. A background
  thread writes it. It is not synced, because a restart deletes all leftover copies.
- While it is being written, the log is not compacted beyond its index (``hold_index``). Otherwise, the snapshot would
  be useless when it is finished. Once it is offered, the Raft node retains the log for as long as it is sending. Both
  periods are limited.
- There is at most one snapshot. An outdated one is deleted before the next is created.
- A snapshot must never fill the disk. Below the watermark, none is started, and one in progress is abandoned.
"""

from __future__ import annotations

from tq import limits
from tq.broker.core.context import NodeContext
from tq.errors import Backpressure, StorageFailed
from tq.raft.snapshots import DIRECTORY, FileSource, SnapshotId, new_digest
from tq.store.store import CopyAborted, CopyFailed, StoreCopy
from tq.system import Clock, Disk, File

COPY_SUFFIX = ".copy"
DISK_CHECK_INTERVAL_BYTES = 32 * limits.MIB
RELEASE_ITERATIONS = 2  # After this many turns, the Raft node no longer uses a withdrawn snapshot.


class LowDiskSpace(Exception):
    """The copy would take the free disk space below its watermark."""


class OfferedSnapshot(FileSource):
    """A snapshot that the Raft node can send. It records when it was last read."""

    def __init__(self, disk: Disk, path: str, snapshot_id: SnapshotId, clock: Clock) -> None:
        super().__init__(disk, path, snapshot_id)
        self._clock = clock
        self.last_read_ms = clock.monotonic_ms()

    def read(self, offset: int, count: int) -> bytes:
        """Read part of the snapshot and note the time, because an unused snapshot is eventually deleted."""
        self.last_read_ms = self._clock.monotonic_ms()
        return super().read(offset, count)


class SnapshotWriter:
    """Writes a copy of the store to a file. Only ``run`` may be called from another thread."""

    def __init__(self, copy: StoreCopy, term: int, disk: Disk, path: str, free_bytes_min: int, started_ms: int) -> None:
        """Create the file ``path``, to which ``run`` will write ``copy``.

        ``term`` is the Raft term of the last entry in the copy. Writing stops if the disk has less than
        ``free_bytes_min`` free.
        """
        self.copy = copy
        self.term = term
        self.path = path
        self.started_ms = started_ms
        self.size = 0
        self._disk = disk
        self._free_bytes_min = free_bytes_min
        self._digest = new_digest()
        self._file: File = disk.open(path, create=True)

    @property
    def id(self) -> SnapshotId:
        return SnapshotId(self.copy.applied_index, self.term, self.size, self._digest.digest())

    def run(self) -> None:
        """Write the copy.

        Raises:
            CopyAborted, CopyFailed, DataDamaged: The store could not provide the copy.
            LowDiskSpace, OSError: The file could not be written.
        """
        next_check_size = 0
        while data := self.copy.read():
            if self.size >= next_check_size:
                next_check_size = self.size + DISK_CHECK_INTERVAL_BYTES
                if self._disk.free_bytes() < self._free_bytes_min:
                    raise LowDiskSpace
            self._file.append(data)
            self._digest.update(data)
            self.size += len(data)

    def close(self) -> None:
        self.copy.close()
        self._file.close()


class SnapshotCreator:
    """Creates, offers and deletes the leader's snapshot."""

    def __init__(self, context: NodeContext) -> None:
        self._node, self._store, self._disk, self._clock = context.node, context.store, context.disk, context.clock
        self._background = context.new_background()
        self._free_bytes_min = context.config.limits.disk_free_min_bytes
        self._wake = context.wake
        self._log = context.log
        self._writer: SnapshotWriter | None = None  # Set while a snapshot is being written.
        self._offered_snapshot: OfferedSnapshot | None = None  # The finished snapshot, which the Raft node can send.
        # Once that snapshot is no longer offered, the value of ``_raft_iterations`` from which its file can be deleted.
        self._delete_at_iteration: int | None = None
        # Until this time, the log entries after the finished snapshot must not be compacted.
        self._keep_log_until_ms = 0
        self._retry_at_ms = 0  # After a failure, no snapshot is started before this time.
        self._raft_iterations = 0  # The number of iterations of the Raft node's loop so far.
        self.created_count = 0
        self.failed_count = 0
        self._remove_leftovers()

    def before_turn(self) -> None:
        """Count one iteration of the Raft node's loop.

        When a snapshot is no longer offered to followers, the Raft node needs a few iterations to stop reading it. The
        count shows when its file can be deleted.
        """
        self._raft_iterations += 1

    @property
    def hold_index(self) -> int | None:
        """The index beyond which the Raft log must not be compacted now, or None if there is no such limit.

        A follower needs the entries after its snapshot. They are kept while the snapshot is being written, and for a
        short time after it is finished, until the Raft node starts sending it and retains them itself.
        """
        if self._writer is not None:
            return self._writer.copy.applied_index
        if self._offered_snapshot is not None and self._clock.monotonic_ms() < self._keep_log_until_ms:
            return self._offered_snapshot.id.index
        return None

    @property
    def offered(self) -> SnapshotId | None:
        """The ID of the finished snapshot that is available for sending to followers, or None."""
        return None if self._offered_snapshot is None else self._offered_snapshot.id

    @property
    def is_creating(self) -> bool:
        return self._writer is not None

    def tick(self) -> None:
        """Advance the current snapshot, or start one if a follower needs it.

        Disk errors propagate and stop the node.
        """
        if self._writer is not None:
            self._poll_write(self._writer)
        elif self._offered_snapshot is not None:
            self._retire_if_unused(self._offered_snapshot)
        elif self._node.wants_snapshot and self._clock.monotonic_ms() >= self._retry_at_ms:
            self._start_write()

    def close(self) -> None:
        """Abort the current snapshot at shutdown."""
        if self._writer is not None:
            self._writer.copy.close()  # This aborts the background job.
        self._background.close()
        if self._writer is not None:
            self._writer.close()
            self._writer = None
        if self._offered_snapshot is not None:
            self._offered_snapshot.close()
            self._offered_snapshot = None

    # ---- creating a snapshot ------------------------------------------------------------------------

    def _start_write(self) -> None:
        """Start copying the store's last checkpoint to a snapshot file in the background.

        If the disk lacks space or the copy cannot start, log the failure and delay the next attempt.
        """
        node, store = self._node, self._store
        index, base_index = store.committed_index, node.journal.base_index
        if index < base_index:
            return  # This node is still installing a snapshot itself.
        needed_bytes = store.statistics().used_bytes
        if self._disk.free_bytes() - needed_bytes < self._free_bytes_min:
            self._record_failure("not enough free disk space", need_bytes=needed_bytes)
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
            self._disk.make_directory(DIRECTORY)  # It exists only if this node has handled a snapshot before.
            self._disk.sync_directory()
            self._writer = SnapshotWriter(copy, term, self._disk, path, self._free_bytes_min, now_ms)
        except OSError as error:
            copy.close()
            self._record_failure(f"cannot create {path}: {error.strerror}")
            return
        self._log.info("creating snapshot", index=index)
        self._background.start(self._writer.run)

    def _poll_write(self, writer: SnapshotWriter) -> None:
        """Check on the background thread that is writing the snapshot file.

        If it has finished, hand the snapshot to the Raft node for sending. If it has failed, delete the file and try
        again later.
        """
        # `leader_term` is set from the election on, even before the leader has committed anything. That matters,
        # because a leader may have to send a snapshot before it can commit.
        if not self._node.leader_term:
            writer.copy.close()  # No follower will request it, so abort the background job.
        try:
            if not self._background.poll():
                return
        except CopyAborted:
            self._abandon(writer, "the copy of the store was interrupted, or this node is no longer the leader")
        except CopyFailed as error:
            self._abandon(writer, str(error))
        except LowDiskSpace:
            self._abandon(writer, "not enough free disk space")
        except OSError as error:
            self._abandon(writer, f"cannot write {writer.path}: {error.strerror}")
        else:
            self._offer(writer)

    def _abandon(self, writer: SnapshotWriter, reason: str) -> None:
        """Delete an unfinished snapshot file, log the reason, and delay the next attempt."""
        self._writer = None
        writer.close()
        remove_copy(self._disk, writer.path)
        self._record_failure(reason, bytes=writer.size)

    def _record_failure(self, reason: str, **facts: object) -> None:
        """Log a failed snapshot and delay the next attempt."""
        self.failed_count += 1
        self._retry_at_ms = self._clock.monotonic_ms() + limits.SNAPSHOT_RETRY_MS
        self._log.warning("failed to create a snapshot for a lagging node", reason=reason, **facts)

    def _offer(self, writer: SnapshotWriter) -> None:
        """Hand a finished snapshot to the Raft node."""
        self._writer = None
        writer.close()
        snapshot_id = writer.id
        now_ms = self._clock.monotonic_ms()
        try:
            self._offered_snapshot = OfferedSnapshot(self._disk, writer.path, snapshot_id, self._clock)
        except OSError as error:
            raise StorageFailed(f"cannot open snapshot {writer.path}: {error.strerror or error}") from error
        # The follower also needs the log entries after the snapshot. Keep them until the Raft node starts sending.
        self._keep_log_until_ms = now_ms + limits.SNAPSHOT_OFFER_HOLD_MS
        self._node.offer_snapshot(self._offered_snapshot)
        self.created_count += 1
        self._log.info(
            "snapshot ready to send", index=snapshot_id.index, bytes=snapshot_id.size, ms=now_ms - writer.started_ms
        )
        # Make the Raft node's loop run, so that it starts sending.
        self._wake()

    # ---- the offered snapshot -----------------------------------------------------------------------

    def _retire_if_unused(self, snapshot: OfferedSnapshot) -> None:
        """Withdraw the snapshot that is offered to followers if it is outdated or unused, and later delete its file.

        The snapshot is outdated if the Raft node wants a new one. It is unused if it has not been read for
        ``SNAPSHOT_KEEP_MS``. The Raft node may still read a withdrawn snapshot for ``RELEASE_ITERATIONS`` iterations of
        its loop, so a later call deletes the file.
        """
        if self._delete_at_iteration is None:
            idle_ms = self._clock.monotonic_ms() - snapshot.last_read_ms
            if not self._node.wants_snapshot and idle_ms < limits.SNAPSHOT_KEEP_MS:
                return
            self._node.offer_snapshot(None)
            self._delete_at_iteration = self._raft_iterations + RELEASE_ITERATIONS
        elif self._raft_iterations >= self._delete_at_iteration:
            self._offered_snapshot = self._delete_at_iteration = None
            snapshot.close()
            remove_copy(self._disk, snapshot.path)
            return
        self._wake()  # Make the Raft node's loop run, so that those iterations pass even while it is idle.

    def _remove_leftovers(self) -> None:
        """Delete the snapshot copies that an earlier process left behind. They were never synced, so they may be
        incomplete.
        """
        for name in self._disk.list(DIRECTORY):
            if name.endswith(COPY_SUFFIX):
                remove_copy(self._disk, f"{DIRECTORY}/{name}")


def remove_copy(disk: Disk, path: str) -> None:
    """Delete a copy of the store if it still exists. Raise StorageFailed if the disk fails."""
    try:
        # The file is gone if this node has since installed a snapshot from a new leader, which clears the directory.
        if disk.exists(path):
            disk.remove(path)
    except OSError as error:
        raise StorageFailed(f"cannot remove {path}: {error.strerror or error}") from error
