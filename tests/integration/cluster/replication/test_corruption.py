"""Real brokers with corrupt files, and the repairs that ``tq doctor`` advises."""

import os
import re
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from crc32c import crc32c

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all, tq
from tests.support import corruption
from tq import Client
from tq.broker.core.address_book import recover_members
from tq.config import PeerEntry
from tq.raft.log import voter_lists
from tq.raft.log.voter_lists import MemberRecord, MembershipList
from tq.system import RealDisk

SETTINGS = {"limits": {"disk_free_min_bytes": 0}, "cluster": {"profile": "fast"}}
PAYLOAD = b"pay 1000"


def config_of(node: Broker) -> str:
    return str(node.data.with_name(f"{node.name}.toml"))


def diagnose(node: Broker, brokers: str) -> str:
    result = tq("doctor", "--deep", "--config", config_of(node), "--timeout", "1s", "-o", "json", brokers=brokers)
    assert result.returncode == 1
    return result.stdout


def start_with_corrupt_rows(nodes: list[Broker], damaged: list[Broker]) -> None:
    """Start a cluster with one task in the queue ``later``, and corrupt its payload on some nodes."""
    start_all(nodes)
    with Client(nodes[0].address) as client:
        client.submit("pay", PAYLOAD, queue="later")
        eventually(
            "the task is checkpointed",
            lambda: all(
                (node["checkpointed"] or 0) >= client.last_index and node["store_format"] == 2
                for node in client.cluster_status()["nodes"]
            ),
            nodes[0],
        )
    for node in damaged:
        node.stop()
        corruption.flip(node.data, PAYLOAD, 4, 8)
        node.start_ready()


def assert_repaired(node: Broker, backup: Path) -> None:
    assert corruption.store_file(node.data / "lost-1").exists()
    result = tq("backup", str(backup), brokers=node.address)
    assert (result.returncode, "corrupt" in result.stderr, PAYLOAD in backup.read_bytes()) == (0, False, True)


def test_backup_reports_a_corrupt_leader_which_is_repaired_while_it_runs(sandbox: Sandbox) -> None:
    damaged, *_intact = nodes = sandbox.brokers(3, SETTINGS)
    start_with_corrupt_rows(nodes, [damaged])
    backup = sandbox.folder / "backup"
    result = tq("backup", str(backup), brokers=damaged.address)
    assert (result.returncode, PAYLOAD in backup.read_bytes()) == (0, True)
    assert damaged.name in result.stderr
    assert "tq_replicas_corrupt 1" in damaged.http("/metrics")[1]
    with Client(damaged.address) as client:
        client.transfer_leadership(damaged.name)
    result = tq("cluster", "add", damaged.name, "--yes", brokers=damaged.address)
    assert result.returncode == 0, result.stderr
    assert_repaired(damaged, backup)


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.release)])
def test_backup_stops_no_node_if_all_are_corrupt(sandbox: Sandbox, size: int) -> None:
    nodes = sandbox.brokers(size, SETTINGS)
    start_with_corrupt_rows(nodes, nodes)
    result = tq("backup", str(sandbox.folder / "backup"), brokers=nodes[0].address)
    assert (result.returncode, corruption.names_remedy(result.stderr)) == (1, True)
    nodes[0].kill()
    nodes[0].start_ready()
    assert tq("cluster", "add", nodes[0].name, "--yes", brokers=nodes[0].address).returncode == 1
    with Client(nodes[0].address) as client:
        assert all(corruption.is_reported(client, node) and node.alive for node in nodes)
        assert client.submit("pay", b"").outcome == "created"


@pytest.mark.parametrize(
    "fault", ["row", *(pytest.param(fault, marks=pytest.mark.release) for fault in ("log", "killed during the repair"))]
)
def test_quarantined_node_is_repaired_under_load_and_a_supervisor(sandbox: Sandbox, fault: str) -> None:
    damaged, *intact = nodes = sandbox.brokers(3, SETTINGS)
    start_with_corrupt_rows(nodes, [damaged])
    addresses, done = ",".join(node.address for node in nodes), threading.Event()
    if fault == "log":
        damaged.stop()
        FAULTS[fault](damaged.data)

    def submit_and_supervise() -> list[str]:
        ids = []
        with Client(addresses, timeout=60) as client:
            while not done.wait(0.01):
                if not damaged.alive:
                    damaged.start()
                ids.append(client.submit("load", b"").id)
        return ids

    with ThreadPoolExecutor(1) as pool, Client(addresses, timeout=60) as client:
        load = pool.submit(submit_and_supervise)
        try:
            if fault != "log":
                client.transfer_leadership(damaged.name)
            assert client.register_worker(["pay"], queues=["later"]).claim(1, 30)[0].payload == PAYLOAD
            eventually("the node reports corruption", lambda: corruption.is_reported(client, damaged), intact[0])
            # Prometheus must see the node as down, and Kubernetes must leave it running.
            assert [damaged.http(path)[0] for path in ("/metrics", "/health/ready", "/health/live")] == [404, 503, 200]
            assert client.cluster_status()["may_lose"] == 0
            assert not (damaged.data / "lost-1").exists()
            if fault == "killed during the repair":
                damaged.pause()
                client.add_node(damaged.name)
                os.kill(damaged.pid, signal.SIGKILL)
                eventually("the node has moved its files", (damaged.data / "lost-1").exists, intact[0])
            result = tq("cluster", "add", damaged.name, "--yes", brokers=addresses)
            assert result.returncode == 0, result.stderr
        finally:
            done.set()
        ids = load.result()
        intact[0].kill()
        client.submit("load", b"")
        assert set(client.states(ids)) == {"pending"}
    assert_repaired(damaged, sandbox.folder / "backup")


def test_quarantined_node_is_repaired_after_its_data_directory_was_moved(sandbox):
    damaged, intact, _ = nodes = sandbox.brokers(3, SETTINGS)
    start_with_corrupt_rows(nodes, [])
    damaged.stop()
    FAULTS["log"](damaged.data)
    damaged.start()
    with Client(intact.address, timeout=60) as client:
        eventually("the node reports corruption", lambda: corruption.is_reported(client, damaged), intact)
        damaged.data.rename(sandbox.folder / "moved")
        client.add_node(damaged.name)
        eventually("the node has rejoined", lambda: client.cluster_status()["may_lose"] == 1, damaged)


def test_members_of_a_corrupt_node_come_from_what_is_intact(tmp_path):
    disk = RealDisk(str(tmp_path))
    assert recover_members(disk) == []
    (tmp_path / "raft").mkdir()
    records = {"n1": MemberRecord(bytes(16), 0), "n4": MemberRecord(bytes(16), 7, addresses=("n4:1", "n4:2"))}
    body = voter_lists.pack(MembershipList(7, ("n1", "n4"), records))
    (tmp_path / voter_lists.PATH).write_bytes(crc32c(body).to_bytes(4, "little") + body)
    (tmp_path / "raft" / f"{1:020}.seg").write_bytes(b"garbage")
    assert recover_members(disk) == [PeerEntry("n4", "n4:1", "n4:2")]
    (tmp_path / voter_lists.PATH).write_bytes(b"garbage")
    assert recover_members(disk) == []


FAULTS: dict[str, Callable[[Path], object]] = {
    "row": lambda data: corruption.flip(data, PAYLOAD, mask=0xFF),
    "empty store": lambda data: corruption.store_file(data).write_bytes(b""),
    "log": lambda data: next(data.glob("raft/*.seg")).write_bytes(b"garbage" * 100),
    "identity": lambda data: (data / "identity").write_bytes(b"garbage" * 10),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_restore_that_doctor_advises_repairs_a_single_node(sandbox: Sandbox, fault: str) -> None:
    node = sandbox.broker(SETTINGS)
    node.start_ready()
    with Client(node.address) as client:
        client.submit("pay", PAYLOAD)
        eventually("the store has checksums", lambda: client.stats()["store"]["format"] == 2, node)
    node.stop()
    FAULTS[fault](node.data)
    command = re.findall(r"`tq (restore [^`]*)`", diagnose(node, node.address))[0]
    result = tq(*[{"DATA_DIR": str(node.data), "FILE": config_of(node)}.get(word, word) for word in command.split()])
    assert result.returncode == 0, result.stderr
    node.start_ready()
    with Client(node.address) as client:
        assert [grant.payload for grant in client.register_worker(["pay"]).claim(9, 5)] == [PAYLOAD]
