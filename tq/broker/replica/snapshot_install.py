"""A follower's side of a snapshot: its store becomes the state that arrived.

Theory. The order is: the snapshot is whole and its name says so; the log begins anew behind it (both ``raft/``'s
doing); the store takes it; the name goes. A crash at any step leaves the name, and the next start does what is left:
the store takes it if it has not, then the node is made, which does the rest. So each step may be done twice, and none
is left out.

The state is written beside the store, away from the loop, and compared with its digest once more on the way: what was
compared when it arrived was the bytes, not the file. The store then takes it in one step. Until then this node answers
reads from its old state, and hands out no entries.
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
    """A state on its way from its file to its place beside the store. ``run`` is what may run elsewhere."""

    def __init__(self, source: FileSource, intake: StoreIntake) -> None:
        self.intake = intake
        self.source = source
        self.is_cancelled = False

    def run(self) -> None:
        """Raises ReaderEnded (cancelled), DataDamaged, StorageFailed, Unsupported."""
        source = self.source
        try:
            self._copy(source)
            self.intake.finish(source.id.index)
        except OSError as error:
            raise StorageFailed(f"cannot install snapshot {source.path}: {error.strerror or error}") from error

    def _copy(self, source: FileSource) -> None:
        digest = new_digest()
        at = 0
        while at < source.id.size:
            if self.is_cancelled:
                raise CopyAborted
            data = source.read(at, READ_BYTES)
            if not data:
                break
            digest.update(data)
            self.intake.write(data)
            at += len(data)
        if digest.digest() != source.id.digest:
            raise DataDamaged(
                f"snapshot {source.path} is corrupt, so this node is stopping. Check its disk, then run `tq cluster "
                "rebuild`"
            )

    def discard(self) -> None:
        self.source.close()
        try:
            self.intake.drop()
        except OSError as error:
            raise StorageFailed(
                f"cannot remove the files of an outdated snapshot: {error.strerror or error}"
            ) from error


def find_unfinished_load(pending: FileSource | None, store: Store) -> SnapshotLoader | None:
    """What a crash left to be done before the node is made: ``run`` it, then have the store ``adopt`` its intake.

    Args:
        pending: what ``pending_snapshot`` found.
    """
    if pending is None or store.checkpointed_index >= pending.id.index:
        return None
    return SnapshotLoader(pending, store.intake())


def finish_installation(disk: Disk, store: Store) -> None:
    """Do what a crash left, at once: for simulated worlds. Raises DataDamaged, StorageFailed, Unsupported."""
    pending = open_pending_snapshot(disk)
    filling = find_unfinished_load(pending, store)
    if filling is not None:
        filling.run()
        store.adopt(filling.intake)
    if pending is not None:
        pending.close()


class SnapshotInstaller:
    """
    Args:
        on_installed: the store has another state now: what was made of the old one must be made anew. Called before the
            node hands out entries again.
    """

    def __init__(self, context: NodeContext, on_installed: Callable[[], None]) -> None:
        self._node, self._store, self._disk = context.node, context.store, context.disk
        self._background = context.new_background()
        self._on_installed = on_installed
        self._wake = context.wake
        self._log = context.log
        self._loader: SnapshotLoader | None = None
        self._installation: PendingSnapshot | None = None
        self.installed_count = 0

    @property
    def is_installing(self) -> bool:
        return self._loader is not None

    def tick(self) -> None:
        """Raises DataDamaged, StorageFailed, Unsupported: the node must stop; the next start goes on."""
        if self._loader is None:
            if (installation := self._node.commit_queue.pending_snapshot) is not None:
                self._start_load(installation)
            return
        if not self._background.poll():
            return
        filling, self._loader = self._loader, None
        if self._node.commit_queue.pending_snapshot != self._installation:
            filling.discard()  # a later one has arrived meanwhile
            return
        self._install(filling)

    def close(self) -> None:
        """The process ends. The next one begins again."""
        if self._loader is not None:
            self._loader.is_cancelled = True
        self._background.close()
        if self._loader is not None:
            self._loader.source.close()
            self._loader = None

    def _start_load(self, installation: PendingSnapshot) -> None:
        name = installation.path.rpartition("/")[2].removesuffix(COMPLETE_SUFFIX)
        try:
            source = FileSource(self._disk, installation.path, SnapshotId.from_name(name))
        except OSError as error:
            raise StorageFailed(f"cannot open snapshot {installation.path}: {error.strerror or error}") from error
        self._installation = installation
        self._loader = SnapshotLoader(source, self._store.intake())
        self._log.info("installing snapshot", index=installation.index, bytes=source.id.size)
        self._background.start(self._loader.run)

    def _install(self, filling: SnapshotLoader) -> None:
        filling.source.close()
        self._store.adopt(filling.intake)
        self._on_installed()
        self._node.commit_queue.on_snapshot_installed()
        self.installed_count += 1
        self._log.info("snapshot installed", index=filling.source.id.index)
        self._wake()
