"""Real brokers with corrupt files, and the repairs that ``tq doctor`` advises."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all, tq
from tests.support import corruption
from tq import Client

SETTINGS = {"limits": {"disk_free_min_bytes": 0}, "cluster": {"profile": "fast"}}
PAYLOAD = b"pay 1000"


def config_of(node: Broker) -> str:
    return str(node.data.with_name(f"{node.name}.toml"))


def diagnose(node: Broker, brokers: str) -> str:
    result = tq("doctor", "--deep", "--config", config_of(node), "--timeout", "1s", "-o", "json", brokers=brokers)
    assert result.returncode == 1
    return result.stdout


def test_corrupt_node_serves_no_backup_and_stays_stopped_until_it_is_rebuilt(sandbox: Sandbox) -> None:
    damaged, *intact = nodes = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    others, backup = ",".join(node.address for node in intact), sandbox.folder / "backup"
    with Client(damaged.address) as client:
        id = client.submit("pay", PAYLOAD, delay=3_600).id
        client.get(id)
        eventually("the store has checksums", lambda: client.stats()["store"]["format"] == 2, damaged)
    damaged.stop()
    corruption.flip(damaged.data, PAYLOAD, 4, 8)
    damaged.start_ready()
    tq("backup", str(backup), "--timeout", "3s", brokers=damaged.address)
    assert damaged.wait(30) == 1
    assert not backup.exists() or PAYLOAD in backup.read_bytes()  # Another node may have served it.
    damaged.start()
    assert damaged.wait(30) == 1
    assert corruption.names_remedy(damaged.last_line())
    assert corruption.names_remedy(diagnose(damaged, others))
    assert tq("cluster", "rebuild", "--config", config_of(damaged), "--yes", brokers=others).returncode == 0
    damaged.start_ready()
    with Client(damaged.address) as client:
        assert client.get(id).state == "scheduled"
    assert tq("backup", str(backup), brokers=damaged.address).returncode == 0
    assert PAYLOAD in backup.read_bytes()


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
