"""Tests for installing snapshots on a follower."""

import pytest

from tests.unit.broker.snapshot_rig import SnapshotRig
from tq.broker.replica.snapshot_install import SnapshotInstaller, finish_installation
from tq.errors import DataDamaged, StorageFailed
from tq.raft.commit_queue import PendingSnapshot
from tq.raft.snapshots import DIRECTORY, SnapshotId, new_digest
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore


class InstallingRig(SnapshotRig):
    def __init__(self) -> None:
        super().__init__()
        self.fill(4)
        self.replaced: list[tuple[int, list[str]]] = []
        self.installing = SnapshotInstaller(self.context, self._on_installed)

    def _on_installed(self) -> None:
        self.replaced.append((self.store.checkpointed_index, list(self.node.log)))

    def arrive(self, index: int, *, corrupt: bool = False) -> bytes:
        """Deliver a complete snapshot, and return the digest of its state."""
        other = MemoryStore()
        self.fill(index, store=other)
        copy = other.copy()
        data = b"".join(iter(copy.read, b""))
        digest = new_digest()
        digest.update(data)
        snapshot_id = SnapshotId(index, 5, len(data), digest.digest())
        path = f"{DIRECTORY}/{snapshot_id.name}.whole"
        self.disk.make_directory(DIRECTORY)
        file = self.disk.open(path, create=True)
        file.append(data)
        if corrupt:
            self.disk.flip_bit(path, len(data) // 2)
        self.node.commit_queue.pending_snapshot = PendingSnapshot(index, 5, path)
        self.node.incoming_snapshot.complete_id = snapshot_id
        return state_digest(other.txn)

    def settle(self) -> None:
        for _ in range(8):
            self.installing.tick()


@pytest.fixture
def rig() -> InstallingRig:
    return InstallingRig()


def test_store_adopts_before_callback_and_marker_removal(rig):
    digest = rig.arrive(30)
    rig.store.txn.put(0, b"machine.open", b"1")  # An uncheckpointed change is discarded with the old state.
    rig.installing.tick()
    assert rig.installing.is_installing
    assert rig.store.checkpointed_index == 4
    rig.installing.tick()
    assert rig.installing.verification["bytes"] == rig.node.complete_id.size
    rig.installing.tick()
    assert (state_digest(rig.store.txn), rig.store.checkpointed_index) == (digest, 30)
    assert rig.replaced == [(30, [])], "before the Raft node is notified"
    assert rig.node.log == ["installed"]
    assert (rig.installing.installed_count, rig.wakes, rig.installing.is_installing) == (1, 1, False)
    rig.installing.tick()
    assert rig.runners[0].job is None


def test_newer_snapshot_replaces_one_being_loaded(rig):
    rig.arrive(30)
    rig.hold(True)
    rig.installing.tick()
    later = rig.arrive(40)
    rig.hold(False)
    rig.installing.tick()
    assert (rig.store.checkpointed_index, rig.node.log) == (4, [])
    rig.settle()
    assert (state_digest(rig.store.txn), rig.node.log) == (later, ["installed"])


def test_newer_snapshot_that_has_not_started_is_awaited(rig):
    """The log must sync before it restarts after the newer snapshot. Until then, nothing is installed or reported."""
    rig.arrive(30)
    rig.hold(True)
    rig.installing.tick()
    rig.node.commit_queue.pending_snapshot = None
    rig.hold(False)
    rig.installing.tick()
    assert (rig.store.checkpointed_index, rig.node.log) == (4, [])


def test_newer_snapshot_follows_one_that_has_already_replaced_the_file(rig):
    rig.arrive(30)
    rig.installing.tick()
    rig.installing.tick()
    later = rig.arrive(40)
    rig.installing.tick()
    assert (rig.store.checkpointed_index, rig.node.log) == (30, [])
    rig.settle()
    assert (state_digest(rig.store.txn), rig.node.log) == (later, ["installed"])


def test_corrupt_snapshot_is_not_installed(rig):
    before = state_digest(rig.store.txn)
    rig.arrive(30, corrupt=True)
    rig.installing.tick()
    with pytest.raises(DataDamaged, match="does not match its digest"):
        rig.installing.tick()
    assert (state_digest(rig.store.txn), rig.store.checkpointed_index, rig.node.log) == (before, 4, [])


def test_disk_failure_stops_the_node(rig):
    rig.arrive(30)
    rig.installing.tick()
    rig.disk.remove(rig.node.pending_snapshot.path)
    with pytest.raises(StorageFailed, match="cannot read the snapshot"):
        rig.installing.tick()


def test_shutdown_leaves_the_installation_for_the_next_start(rig):
    rig.arrive(30)
    rig.installing.tick()
    rig.installing.close()
    assert rig.runners[0].closed
    assert rig.node.commit_queue.pending_snapshot is not None
    rig.installing.close()


def test_startup_finishes_an_interrupted_installation(rig):
    digest = rig.arrive(30)
    finish_installation(rig.disk, rig.store)
    assert (state_digest(rig.store.txn), rig.store.checkpointed_index) == (digest, 30)
    rig.fill(31)
    rig.disk.flip_bit(rig.node.pending_snapshot.path, 9)  # The file can be the store's own by now.
    finish_installation(rig.disk, rig.store)
    assert rig.store.checkpointed_index == 31, "an adopted snapshot is not installed again"


def test_startup_without_a_snapshot_removes_only_the_copies_of_earlier_releases(rig):
    rig.disk.make_directory(DIRECTORY)
    for name in ("1-1.copy", "1-1-1-aa.part"):
        rig.disk.open(f"{DIRECTORY}/{name}", create=True).close()
    finish_installation(rig.disk, rig.store)
    assert rig.files() == ["1-1-1-aa.part"]
    assert rig.store.checkpointed_index == 4
