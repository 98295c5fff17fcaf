"""A new node receives its snapshot over a slow, lossy link."""

import os
import re
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.integration.cluster.processes import LOAD_PAUSE_S, ROOT, eventually
from tests.system.hosts.machines import Machines
from tests.system.hosts.network import Network, skip_reason
from tq import Client, TaskSpec, limits
from tq.devserver.processes import TQ_COMMAND
from tq.diagnosis.nodes import describe_copy_progress
from tq.errors import TqError

pytestmark = pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))

MIB = limits.MIB
STATE_MIB = 60 if "TQ_LONG" in os.environ else 4
BYTES_PER_S = 1_000_000
LOSS_PERCENT = 1
SHORT_LOG = {"TQ_STORAGE__LOG_KEEP_BYTES": str(MIB)}
FROM_ONE_TO_TWO = """
tq config init cluster --from /etc/tq/broker.toml --host broker1 --host broker2 --host broker3
cp -r cluster/broker1/. /etc/tq
systemctl restart tq-broker
scp -r cluster/broker2 broker2:/etc/tq
ssh broker2 'systemctl enable --now tq-broker'
"""


@pytest.mark.timeout(600)
def test_snapshot_transfer_survives_log_growth_and_partition(tmp_path: Path) -> None:
    """The transfer resumes where it stopped, and the cluster status reports its progress."""
    stop = threading.Event()
    with Network(tmp_path) as network:
        machines = Machines(network, tmp_path, 2, SHORT_LOG)
        (first, second), client_host = machines.hosts.values(), network.host("client")
        try:
            network.slow(second, BYTES_PER_S, LOSS_PERCENT)
        except AssertionError as error:
            pytest.skip(f"this kernel cannot shape traffic: {error}")
        first.run("install", "-D", str(ROOT / "deploy" / "config" / "one.toml"), "/etc/tq/broker.toml")
        first.run("install", "-D", "/dev/null", "/var/lib/tq/new-cluster")
        machines.type("systemctl enable --now tq-broker")

        def fill() -> None:
            with Client("127.0.0.1:7379") as client:
                for _ in range(STATE_MIB):
                    client.submit_many([TaskSpec("echo", os.urandom(MIB))])

        def load() -> None:
            """Submit tasks at a quarter of the link's bandwidth."""
            with machines.client("broker1") as client:
                while not stop.wait(LOAD_PAUSE_S):
                    try:
                        client.submit("echo", os.urandom(BYTES_PER_S // 200))
                    except TqError:
                        continue

        def state(id: str = "broker2") -> dict[str, Any]:
            """Return a node's status as the first node reports it."""
            with machines.client("broker1") as client:
                return next((node for node in client.cluster_status()["nodes"] if node["id"] == id), {})

        def bytes_received() -> int:
            node = client_host.call(state)
            if node["copy"]:
                progress_texts.append(describe_copy_progress(node))
                byte_counts.append(node["copy"]["bytes"])
            return byte_counts[-1]

        def is_caught_up() -> bool:
            bytes_received()
            return (client_host.call(state)["applied"] or 0) >= index

        progress_texts, byte_counts = [], [0]
        first.call(fill)
        for line in FROM_ONE_TO_TWO.strip().splitlines():
            machines.type(line)
        command = [*TQ_COMMAND, "cluster", "add", "broker2", "--yes", "--brokers", "broker1:7379"]
        add = client_host.process("add", command, machines.access)
        add.start()
        eventually("the node is a member", lambda: bool(client_host.call(state)), add)
        loading = threading.Thread(target=client_host.call, args=(load,))
        loading.start()
        try:
            eventually(
                "part of the snapshot has arrived",
                lambda: bytes_received() > STATE_MIB * MIB // 3,
                first.processes[0],
                120,
            )
            network.cut(second)
            for source, target in ((first, second), (second, first)):
                source.run("ss", "--kill", "--tcp", "dst", target.address)
            eventually(
                "the node is reported as unavailable",
                lambda: not client_host.call(state)["reachable"],
                first.processes[0],
            )
            index = client_host.call(state, "n1")["applied"]
            assert add.alive, "the command ended before the node had the data"
            network.heal(second)
            eventually("the node has caught up", is_caught_up, first.processes[0], 120)
            assert add.wait(60) == 0, add.tail()
        finally:
            stop.set()
            loading.join()
        log = first.processes[0].log.read_text()
    assert log.count("snapshot ready to send") == 1, log
    assert sorted(byte_counts) == byte_counts, "the transfer restarted"
    assert re.fullmatch(r"has [\d.]+ of [\d.]+ MiB.*", progress_texts[-1])
