"""Snapshot installation on a follower: replaces the store with the state that the leader sent.

Installation has four steps. The Raft layer takes the first two: it renames the file to mark the snapshot as complete,
and restarts the log after the snapshot's index. Then the store adopts the snapshot, and finally the file is removed. A
crash at any step leaves the marked file behind, so the next start finishes the job: the store adopts the snapshot if it
has not yet, and creating the Raft node does the rest. Every step is therefore idempotent, and none can be skipped.

A background thread copies the state next to the store. It verifies the digest again, because the check on arrival
covered the received bytes and not the file on disk. The store then switches to the copy atomically. Until then, the
node serves reads from its old state and applies no entries.
"""

from __future__ import annotations

from collections.abc import Callable

from tq import limits
from tq.broker.core.context import NodeContext
from tq.errors import DataDamaged, StorageFailed
from tq.raft.commit_queue import PendingSnapshot
from tq.raft.snapshots import FileSource, SnapshotId, new_digest, open_pending_snapshot
from tq.store.store import CopyAborted, Store, StoreIntake
from tq.system import Disk

READ_BYTES = 1 * limits.MIB
COMPLETE_SUFFIX = ".whole"


class SnapshotLoader:
    """Copies a snapshot file into an *intake*: a staging copy of the store, which later replaces the store's state.

    Only ``run`` may be called from another thread.
    """

    def __init__(self, source: FileSource, intake: StoreIntake) -> None:
        self.intake = intake
        self.source = source
        self.is_cancelled = False

    def run(self) -> None:
        """Copy the snapshot and verify its digest.

        Raises:
            CopyAborted: The load was cancelled.
            DataDamaged: The snapshot is corrupt.
            StorageFailed: The disk failed.
            Unsupported: This version cannot read the snapshot's format.
        """
        source = self.source
        try:
            self._copy(source)
            self.intake.finish(source.id.index)
        except OSError as error:
            raise StorageFailed(f"cannot install snapshot {source.path}: {error.strerror or error}") from error

    def _copy(self, source: FileSource) -> None:
        """Stream the snapshot file into the store's staging copy. Raise DataDamaged if its digest does not match."""
        digest = new_digest()
        offset = 0
        while offset < source.id.size:
            if self.is_cancelled:
                raise CopyAborted
            data = source.read(offset, READ_BYTES)
            if not data:
                break
            digest.update(data)
            self.intake.write(data)
            offset += len(data)
        if digest.digest() != source.id.digest:
            raise DataDamaged(
                f"snapshot {source.path} is corrupt, so this node is stopping. Check its disk, then run `tq cluster "
                "rebuild`"
            )

    def discard(self) -> None:
        """Close the snapshot file and delete the staging copy, because a newer snapshot has made them obsolete."""
        self.source.close()
        try:
            self.intake.drop()
        except OSError as error:
            raise StorageFailed(
                f"cannot remove the files of an outdated snapshot: {error.strerror or error}"
            ) from error


def find_unfinished_load(pending: FileSource | None, store: Store) -> SnapshotLoader | None:
    """Return a loader that finishes a snapshot installation that a crash interrupted, or None if there is nothing to
    load.

    ``pending`` is the received snapshot file, from ``open_pending_snapshot``. There is nothing to load if that file
    does not exist or the store already includes it. Otherwise, the caller must run the loader and pass
    ``loader.intake``, the loaded copy, to ``store.adopt`` before it creates the Raft node.
    """
    if pending is None or store.checkpointed_index >= pending.id.index:
        return None
    return SnapshotLoader(pending, store.intake())


def finish_installation(disk: Disk, store: Store) -> None:
    """Load a received snapshot into the store if a crash interrupted its installation, and otherwise do nothing.

    The simulator calls this when it starts a node. Unlike a real broker, it loads the snapshot on the calling thread.
    The exceptions are those of ``SnapshotLoader.run``.
    """
    pending = open_pending_snapshot(disk)
    loader = find_unfinished_load(pending, store)
    if loader is not None:
        loader.run()
        store.adopt(loader.intake)
    if pending is not None:
        pending.close()


class SnapshotInstaller:
    """Installs each snapshot that the Raft node has received.

    Args:
        on_installed: Called when the store has the new state, before any further entry is applied. It must rebuild
            whatever was derived from the old state.
    """

    def __init__(self, context: NodeContext, on_installed: Callable[[], None]) -> None:
        self._node, self._store, self._disk = context.node, context.store, context.disk
        self._background = context.new_background()
        self._on_installed = on_installed
        self._wake = context.wake
        self._log = context.log
        # While a snapshot is being loaded in the background, these are its loader and its description.
        self._loader: SnapshotLoader | None = None
        self._installation: PendingSnapshot | None = None
        self.installed_count = 0

    @property
    def is_installing(self) -> bool:
        return self._loader is not None

    def tick(self) -> None:
        """Start loading a snapshot that was received from the leader, or install it once the background load has
        finished.

        DataDamaged, StorageFailed and Unsupported propagate and stop the node. The next start resumes the installation.
        """
        if self._loader is None:
            if (installation := self._node.commit_queue.pending_snapshot) is not None:
                self._start_load(installation)
            return
        if not self._background.poll():
            return
        loader, self._loader = self._loader, None
        if self._node.commit_queue.pending_snapshot != self._installation:
            loader.discard()  # A newer snapshot has arrived in the meantime.
            return
        self._install(loader)

    def close(self) -> None:
        """Cancel the installation at shutdown. The next start repeats it."""
        if self._loader is not None:
            self._loader.is_cancelled = True
        self._background.close()
        if self._loader is not None:
            self._loader.source.close()
            self._loader = None

    def _start_load(self, installation: PendingSnapshot) -> None:
        """Start a background copy of a fully received snapshot file into a staging copy of the store (``intake``).

        The store itself does not change until the copy has finished.
        """
        name = installation.path.rpartition("/")[2].removesuffix(COMPLETE_SUFFIX)
        try:
            source = FileSource(self._disk, installation.path, SnapshotId.from_name(name))
        except OSError as error:
            raise StorageFailed(f"cannot open snapshot {installation.path}: {error.strerror or error}") from error
        self._installation = installation
        self._loader = SnapshotLoader(source, self._store.intake())
        self._log.info("installing snapshot", index=installation.index, bytes=source.id.size)
        self._background.start(self._loader.run)

    def _install(self, loader: SnapshotLoader) -> None:
        """Replace the store's state with the staging copy (``intake``) that the loader has filled from the snapshot.

        The broker then rebuilds whatever it had derived from the old state, and the Raft node resumes delivering
        committed entries.
        """
        loader.source.close()
        self._store.adopt(loader.intake)
        self._on_installed()
        self._node.commit_queue.on_snapshot_installed()
        self.installed_count += 1
        self._log.info("snapshot installed", index=loader.source.id.index)
        # Wake the Raft node's loop, so that it delivers those entries now.
        self._wake()
