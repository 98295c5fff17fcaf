"""Snapshot installation on a follower: replaces the store with the state that the leader sent.

Installation has four steps. The Raft layer takes the first two: it renames the file to mark the snapshot as complete,
and restarts the log after the snapshot's index. Then the store adopts the snapshot, and finally the file's name is
removed. A crash at any step leaves the marked file behind, so the next start finishes the job: the store adopts the
snapshot if it has not yet, and creating the Raft node does the rest. Every step is therefore idempotent, and none can
be skipped.

The received file itself becomes the store's file. A background thread first verifies the digest again, because the
check on arrival covered the received bytes and not the file on disk. Until the store switches, the node serves reads
from its old state and applies no entries. A snapshot without row checksums is rewritten with them instead.
"""

from collections.abc import Callable

from tq.broker.core.context import NodeContext
from tq.errors import StorageFailed
from tq.model.status import ByteProgress
from tq.observability.progress import estimate_progress
from tq.raft.snapshots import DIRECTORY, SnapshotId, complete_path, find_pending_id, read_verified
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.store import keys
from tq.store.store import CopyAborted, Store, StoreIntake
from tq.system import Disk


class SnapshotLoader:
    """Verifies a received snapshot, and puts it into an *intake*: a staging area that later replaces the store's state.

    ``run`` and ``discard`` may be called from another thread.
    """

    def __init__(self, disk: Disk, snapshot_id: SnapshotId, intake: StoreIntake) -> None:
        self.id = snapshot_id
        self.intake = intake
        self.verified_bytes = 0
        self.is_cancelled = False
        self._disk = disk

    def run(self) -> None:
        """Verify and stage the snapshot.

        Raises:
            CopyAborted: The load was cancelled.
            DataDamaged: The snapshot is corrupt.
            StorageFailed: The disk failed.
            Unsupported: This version cannot read the snapshot's format.
        """
        path = complete_path(self.id)
        try:
            is_linked = self.intake.link(path)
            for data in read_verified(self._disk, self.id):
                self._advance(len(data))
                if not is_linked:
                    self.intake.write(data)
            self.intake.finish(self.id.index)
            add_missing_checksums(self.intake, self._advance)
        except OSError as error:
            raise StorageFailed(f"cannot install snapshot {path}: {error.strerror or error}") from error

    def discard(self) -> None:
        """Delete the staging area, because a newer snapshot has made it obsolete."""
        _drop(self.intake)

    def _advance(self, size: int) -> None:
        if self.is_cancelled:
            raise CopyAborted
        self.verified_bytes += size


def add_missing_checksums(intake: StoreIntake, on_progress: Callable[[int], None] = lambda _size: None) -> None:
    """Add row checksums to a finished snapshot, unless this node may still return to an old release."""
    if keys.unpack_u64(intake.read_meta(keys.FORMAT)) >= OLDEST_LIVE:
        intake.add_checksums(on_progress)


def stage_pending_snapshot(disk: Disk, store: Store) -> StoreIntake | None:
    """Stage the snapshot whose installation a crash interrupted, or return None if the store needs none.

    The caller must pass the result to ``store.adopt`` before it creates the Raft node. The store must not be in use.
    The exceptions are those of ``SnapshotLoader.run``.
    """
    _remove_old_copies(disk)
    intake, pending = store.intake(), find_pending_id(disk)
    # Once the store has adopted the snapshot, the file is the store's own, and need not match the digest any more.
    if pending is None or store.checkpointed_index >= pending.index:
        _drop(intake)  # An interrupted installation or compaction may have left a large file there.
        return None
    SnapshotLoader(disk, pending, intake).run()
    return intake


def finish_installation(disk: Disk, store: Store) -> None:
    """Stage and adopt an interrupted snapshot on the calling thread, as the simulator does when it starts a node."""
    if (intake := stage_pending_snapshot(disk, store)) is not None:
        store.adopt(intake)()


def _remove_old_copies(disk: Disk) -> None:
    """Delete the copies of the store that a release before 0.5.0 was sending when it stopped."""
    for path in [f"{DIRECTORY}/{name}" for name in disk.list(DIRECTORY) if name.endswith(".copy")]:
        try:
            disk.remove(path)
        except OSError as error:
            raise StorageFailed(f"cannot remove {path}: {error.strerror or error}") from error


def _drop(intake: StoreIntake) -> None:
    try:
        intake.drop()
    except OSError as error:
        raise StorageFailed(f"cannot remove an outdated copy of the store: {error.strerror or error}") from error


class SnapshotInstaller:
    """Installs each snapshot that the Raft node has received. Everything that waits for the disk is a background job.

    Args:
        on_installed: Called when the store has the new state, before any further entry is applied. It must rebuild
            whatever was derived from the old state.
    """

    def __init__(self, context: NodeContext, on_installed: Callable[[], None]) -> None:
        self._node, self._store, self._disk, self._clock = context.node, context.store, context.disk, context.clock
        self._background = context.new_background()
        self._node.incoming_snapshot.background = context.new_background()
        self._on_installed = on_installed
        self._wake = context.wake
        self._log = context.log
        self._loader: SnapshotLoader | None = None  # Set from the start of an installation until the store switches.
        self._next_step: Callable[[SnapshotLoader], None] | None = None  # What follows the running job.
        self._is_running = False
        self._started_ms = 0
        self.installed_count = 0

    @property
    def is_installing(self) -> bool:
        return self._loader is not None

    @property
    def verification(self) -> ByteProgress | None:
        loader = self._loader
        if loader is None:
            return None
        passes = 1 if loader.verified_bytes <= loader.id.size else 2  # The second pass adds checksums.
        return estimate_progress(
            loader.verified_bytes, passes * loader.id.size, self._clock.monotonic_ms() - self._started_ms
        )

    def tick(self) -> None:
        """Advance the receipt and the installation of a snapshot.

        DataDamaged, StorageFailed and Unsupported propagate and stop the node. The next start resumes the installation.
        """
        try:
            self._node.incoming_snapshot.poll()
        except OSError as error:
            raise StorageFailed(f"cannot store the incoming snapshot: {error.strerror or error}") from error
        if self._is_running and not self._background.poll():
            return
        self._is_running = False
        if self._loader is not None and self._next_step is not None:
            self._next_step(self._loader)
        elif (snapshot_id := self._pending_id) is not None:
            self._loader = SnapshotLoader(self._disk, snapshot_id, self._store.intake())
            self._started_ms = self._clock.monotonic_ms()
            self._log.info("installing snapshot", index=snapshot_id.index, bytes=snapshot_id.size)
            self._start(self._loader.run, then=self._replace_file)

    def close(self) -> None:
        """Cancel the receipt and the installation at shutdown. The next start resumes them."""
        if self._loader is not None:
            self._loader.is_cancelled = True
        self._background.close()
        self._node.incoming_snapshot.close()

    @property
    def _pending_id(self) -> SnapshotId | None:
        """The complete snapshot after which the log starts, if the store has not installed it yet."""
        return None if self._node.commit_queue.pending_snapshot is None else self._node.incoming_snapshot.complete_id

    def _start(self, job: Callable[[], None], then: Callable[[SnapshotLoader], None] | None = None) -> None:
        self._background.start(job)
        self._is_running, self._next_step = True, then

    def _replace_file(self, loader: SnapshotLoader) -> None:
        if self._pending_id == loader.id:
            self._start(loader.intake.install, then=self._switch_store)
        else:  # A newer snapshot has arrived in the meantime.
            self._loader = None
            self._start(loader.discard)

    def _switch_store(self, loader: SnapshotLoader) -> None:
        """Make the store serve the new state, and let the Raft node resume delivering committed entries."""
        if self._store.checkpointed_index < self._store.committed_index:
            return  # Adopting would wait for the sync of the old state's last checkpoint.
        self._loader = None
        self._start(self._store.adopt(loader.intake))
        self._on_installed()
        if self._pending_id == loader.id:
            self._node.commit_queue.on_snapshot_installed()
        self.installed_count += 1
        self._log.info("snapshot installed", index=loader.id.index)
        self._wake()
