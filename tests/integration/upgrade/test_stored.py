"""The current code reads each release's data directory and gets the same state."""

import tarfile
from pathlib import Path

import pytest

from tests.integration.upgrade.stored import FOLDER, STATE
from tests.support.archives import unpack_all
from tests.support.stored_tasks import iter_tasks, open_state
from tq.broker.offline import restore
from tq.raft.log.sync import InlineSync
from tq.raft.membership import bootstrap
from tq.raft.node import Node
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom
from tq.statemachine.apply import StateMachine
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.store.memory import MemoryStore
from tq.system import RealClock, RealDisk, RealRandom


@pytest.fixture(params=sorted(FOLDER.iterdir()), ids=lambda path: path.name.partition(".")[0])
def data(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    with tarfile.open(request.param) as archive:
        unpack_all(archive, tmp_path)
    return tmp_path / "data"


def recorded_state(data: Path) -> tuple[int, str]:
    """Return the applied index and the digest that the release recorded."""
    index, digest = (data / STATE).read_text().split()
    return int(index), digest


def test_store_has_recorded_digest(data: Path) -> None:
    store = LmdbStore.open(RealDisk(str(data)), "store", RealClock())
    try:
        assert (store.checkpointed_index, state_digest(store.txn).hex()) == recorded_state(data)
    finally:
        store.close()


def test_log_replay_produces_recorded_digest(data: Path) -> None:
    last_index, digest = recorded_state(data)
    disk, clock = RealDisk(str(data)), VirtualClock()
    record = bootstrap.read_identity(disk)
    assert record is not None
    assert record.is_formed
    node = Node(
        node_id=record.node_id,
        peers=[],
        disk=disk,
        clock=clock,
        random=SeededRandom(1),
        sync=InlineSync(clock),
        applied_index=0,
        election_ms=(100, 200),
        heartbeat_ms=50,
        initial_members=record.members,
    )
    store = MemoryStore()
    machine = StateMachine(store.txn)
    try:
        while node.commit_queue.commit_index < last_index:
            clock.advance_ms(50)
            node.turn()
        for entry in node.commit_queue.read(1, last_index + 1):
            if entry.data:
                machine.apply(entry.index, entry.data)
    finally:
        node.close()
    assert state_digest(store.txn).hex() == digest


def test_data_directory_restores_into_new_cluster(data: Path, tmp_path: Path) -> None:
    with open_state(str(data)) as txn:
        tasks = {row["id"] for row in iter_tasks(txn, {})}
    disk = RealDisk(str(tmp_path / "new"))
    disk.lock()
    restored = restore.restore_node(disk, RealClock(), RealRandom(), "n1", str(data))
    disk.unlock()
    assert restored.data_loss is None
    with open_state(str(tmp_path / "new")) as txn:
        assert {row["id"] for row in iter_tasks(txn, {})} == tasks
