from __future__ import annotations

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

    def arrive(self, index: int, *, spoil: bool = False) -> bytes:
        """One that is whole. Returns the digest of its state."""
        other = MemoryStore()
        self.fill(index, store=other)
        copy = other.copy(1000)
        data = b"".join(iter(copy.read, b""))
        digest = new_digest()
        digest.update(data)
        snapshot_id = SnapshotId(index, 5, len(data), digest.digest())
        path = f"{DIRECTORY}/{snapshot_id.name}.whole"
        self.disk.make_directory(DIRECTORY)
        file = self.disk.open(path, create=True)
        file.append(data)
        if spoil:
            self.disk.rot(path, len(data) // 2)
        self.node.commit_queue.pending_snapshot = PendingSnapshot(index, 5, path)
        return state_digest(other.txn)


@pytest.fixture
def rig() -> InstallingRig:
    return InstallingRig()


def test_the_store_takes_it_then_the_rest_is_made_anew_then_the_mark_goes(rig):
    digest = rig.arrive(30)
    rig.store.txn.put(0, b"machine.open", b"1")  # a change that is not checkpointed goes with the old state
    rig.installing.tick()
    assert rig.installing.is_installing
    assert rig.store.checkpointed_index == 4
    rig.installing.tick()
    assert (state_digest(rig.store.txn), rig.store.checkpointed_index) == (digest, 30)
    assert rig.replaced == [(30, [])], "before the node is told"
    assert rig.node.log == ["installed"]
    assert (rig.installing.installed_count, rig.wakes, rig.installing.is_installing) == (1, 1, False)
    rig.installing.tick()
    assert rig.background.job is None


def test_a_later_one_takes_the_place_of_one_that_is_written(rig):
    rig.arrive(30)
    rig.background.is_held = True
    rig.installing.tick()
    later = rig.arrive(40)
    rig.background.is_held = False
    rig.installing.tick()
    assert (rig.store.checkpointed_index, rig.node.log) == (4, [])
    rig.installing.tick()
    rig.installing.tick()
    assert (state_digest(rig.store.txn), rig.node.log) == (later, ["installed"])


def test_a_later_one_that_is_not_begun_yet_is_waited_for(rig):
    """The log waits for a sync before it begins behind the later one: there is none
    to install, and the node is not told."""
    rig.arrive(30)
    rig.background.is_held = True
    rig.installing.tick()
    rig.node.commit_queue.pending_snapshot = None
    rig.background.is_held = False
    rig.installing.tick()
    assert (rig.store.checkpointed_index, rig.node.log) == (4, [])


def test_one_that_rotted_is_not_taken(rig):
    before = state_digest(rig.store.txn)
    rig.arrive(30, spoil=True)
    rig.installing.tick()
    with pytest.raises(DataDamaged, match=r"corrupt.*`tq cluster rebuild`"):
        rig.installing.tick()
    assert (state_digest(rig.store.txn), rig.store.checkpointed_index, rig.node.log) == (before, 4, [])


def test_a_disk_that_fails_stops_the_node(rig):
    rig.arrive(30)
    rig.installing.tick()
    rig.disk.crash()  # the file's handle is dead
    with pytest.raises(StorageFailed, match="cannot install"):
        rig.installing.tick()


def test_the_end_of_the_process_leaves_it_to_the_next(rig):
    rig.arrive(30)
    rig.installing.tick()
    rig.installing.close()
    assert rig.background.closed
    assert rig.node.commit_queue.pending_snapshot is not None
    rig.installing.close()


def test_a_start_finishes_it(rig):
    digest = rig.arrive(30)
    finish_installation(rig.disk, rig.store)
    assert (state_digest(rig.store.txn), rig.store.checkpointed_index) == (digest, 30)
    rig.fill(31)
    finish_installation(rig.disk, rig.store)
    assert rig.store.checkpointed_index == 31, "it has taken it before: not again"


def test_a_start_without_one_does_nothing(rig):
    finish_installation(rig.disk, rig.store)
    assert rig.store.checkpointed_index == 4
