"""Snapshot transfer between three real brokers that retain a short log.

The state is 40 MiB, sent in 40 chunks, so that a test has time to interrupt the transfer.
"""

import os
import threading

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all
from tq import Client
from tq.client.specs import TaskSpec
from tq.errors import TqError
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk

MIB = 1 << 20
SETTINGS = {
    "cluster": {"profile": "default"},  # On a busy machine, the fast profile causes unrelated leader changes.
    "leases": {"lease_ms": 1_500, "heartbeat_ms": 400, "session_ms": 1_500},
    "limits": {"disk_free_min_bytes": 0},
    "storage": {"log_keep_bytes": 1 * MIB},
}


@pytest.fixture
def nodes(sandbox: Sandbox) -> list[Broker]:
    nodes = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    return nodes


def find_follower(nodes: list[Broker]) -> Broker:
    wait_for_leader(nodes)
    return next(node for node in nodes if not node.is_leader())


def wait_for_leader(nodes: list[Broker]) -> Broker:
    leaders: list[Broker] = []

    def condition() -> bool:
        leaders[:] = [node for node in nodes if node.alive and node.is_leader()]
        return len(leaders) == 1

    eventually("one node is the leader", condition, next(node for node in nodes if node.alive))
    return leaders[0]


def connect(nodes: list[Broker]) -> Client:
    return Client([node.address for node in nodes])


def write(client: Client, mib: int) -> int:
    """Submit tasks of one MiB each, and return the log index after the last one."""
    for _ in range(mib // 8):
        for item in client.submit_many([TaskSpec(type="echo", payload=os.urandom(MIB)) for _ in range(8)]):
            assert item.outcome in ("created", "duplicate"), item  # A duplicate was resent to a new leader.
    return client.last_index


def segments(node: Broker) -> list[str]:
    return sorted(name for name in os.listdir(node.data / "raft") if name.endswith(".seg"))


def snapshot_files(node: Broker, suffix: str) -> list[os.DirEntry[str]]:
    folder = node.data / "snapshot"
    return [entry for entry in os.scandir(folder) if entry.name.endswith(suffix)] if folder.exists() else []


def wait_applied(node: Broker, index: int) -> None:
    """Wait until ``node`` is ready and has applied ``index``."""

    def condition() -> bool:
        if not node.is_ready():
            return False
        with Client(node.address) as client:
            return bool(client.stats()["applier"]["applied_index"] >= index)

    eventually(f"{node.name} has applied {index}", condition, node)


def snapshot_stats(node: Broker) -> dict[str, int]:
    with Client(node.address) as client:
        stats: dict[str, int] = client.stats()["snapshots"]
        return stats


class Load:
    """A thread that submits tasks continuously, through node failures. ``ids`` contains the acknowledged IDs."""

    def __init__(self, nodes: list[Broker]) -> None:
        self.ids: list[bytes] = []
        self._client = connect(nodes)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                self.ids.append(self._client.submit("echo", os.urandom(2_000), queue="load", timeout=30).id)
            except TqError:
                if self._stop.wait(0.05):
                    return

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop.set()
        self._thread.join()
        self._client.close()


def assert_converged(nodes: list[Broker], load: Load | None = None) -> None:
    """Check that all nodes have identical state, which includes the accepted tasks."""
    with connect(nodes) as client:
        for id in load.ids[:: 1 + len(load.ids) // 50] if load is not None else []:
            assert client.get(id).state == "pending"
    for _ in range(5):  # Retry, because the last node to stop may have applied an extra entry.
        with connect(nodes) as client:
            index = client.submit("echo", b"the last").id and client.last_index
        for node in nodes:
            wait_applied(node, index)
        # The leader stops last. Otherwise, its successor would add entries that only some nodes apply.
        assert [node.stop(40) for node in sorted(nodes, key=Broker.is_leader)] == [0, 0, 0]
        states = {read_state(node) for node in nodes}
        if len({index for index, _ in states}) == 1:
            assert len(states) == 1, "the states of the nodes differ"
            return
        start_all(nodes)
    raise AssertionError("the nodes never stopped at one index")


def read_state(node: Broker) -> tuple[int, bytes]:
    store = LmdbStore.open(RealDisk(str(node.data)), "store", RealClock())
    try:
        return store.checkpointed_index, state_digest(store.txn)
    finally:
        store.close()


@pytest.fixture
def lagging(nodes: list[Broker]) -> Broker:
    """A stopped node that needs log entries which the other nodes have compacted."""
    down = find_follower(nodes)
    down.kill()
    last_segment = segments(down)[-1]
    others = [node for node in nodes if node is not down]
    with connect(others) as client:
        write(client, 40)
    for node in others:
        eventually("the log is compacted", lambda node=node: segments(node)[0] > last_segment, node)  # type: ignore[misc]
    return down


def test_lagging_node_catches_up_under_load(nodes: list[Broker], lagging: Broker) -> None:
    with Load(nodes) as load:
        eventually("the load runs", lambda: len(load.ids) > 10, wait_for_leader(nodes))
        lagging.start_ready()
        with connect(nodes) as client:
            index = client.submit("echo", b"to be seen").id and client.last_index
        with Client(lagging.address) as client:
            assert client.list(min_index=index, limit=1).tasks  # The read waits until the snapshot is installed.
        eventually("the snapshot is installed", lambda: snapshot_stats(lagging)["installed"] == 1, lagging)
        accepted = len(load.ids)
        eventually("the load continues", lambda: len(load.ids) > accepted + 10, lagging)
    eventually("the received file is removed", lambda: snapshot_files(lagging, "") == [], lagging)
    assert_converged(nodes, load)
    assert all("failed to create a snapshot" not in node.log.read_text() for node in nodes)


def test_transfer_resumes_after_the_receiver_is_killed(nodes: list[Broker], lagging: Broker) -> None:
    lagging.start()
    eventually(
        "part of the snapshot has arrived",
        lambda: any(part.stat().st_size > 4 * MIB for part in snapshot_files(lagging, ".part")),
        lagging,
    )
    lagging.kill()
    assert snapshot_files(lagging, ".whole") == []
    assert snapshot_files(lagging, ".part") != []
    leader = wait_for_leader(nodes)
    lagging.start_ready()
    eventually("the snapshot is installed", lambda: snapshot_stats(lagging)["installed"] == 1, lagging)
    if wait_for_leader(nodes) is leader:
        assert leader.log.read_text().count("snapshot ready to send") == 1, (
            "the transfer must resume with the same snapshot"
        )
    assert_converged(nodes)


def test_new_leader_sends_a_snapshot_after_the_sender_is_killed(nodes: list[Broker], lagging: Broker) -> None:
    leader = wait_for_leader(nodes)
    lagging.start()
    eventually(
        "part of the snapshot has arrived",
        lambda: any(part.stat().st_size > 4 * MIB for part in snapshot_files(lagging, ".part")),
        lagging,
    )
    leader.kill()
    eventually(
        "the new leader's snapshot is installed",
        lambda: lagging.is_ready() and snapshot_stats(lagging)["installed"] == 1,
        lagging,
    )
    leader.start_ready()
    assert_converged(nodes)


def test_installation_survives_repeated_kills(nodes: list[Broker], lagging: Broker) -> None:
    for _ in range(3):
        lagging.start()
        eventually(
            "the whole snapshot has arrived",
            lambda: (
                snapshot_files(lagging, ".whole") != [] or (lagging.data / "store/data.mdb").stat().st_size > 32 * MIB
            ),
            lagging,
        )
        lagging.kill()
        if not snapshot_files(lagging, ".whole"):
            break  # The installation finished before the kill.
    lagging.start_ready()
    with connect(nodes) as client:
        index = client.submit("echo", b"to be seen").id and client.last_index
    with Client(lagging.address) as client:
        assert client.list(min_index=index, limit=1).tasks
    eventually("the received file is removed", lambda: snapshot_files(lagging, ".whole") == [], lagging)
    assert_converged(nodes)
