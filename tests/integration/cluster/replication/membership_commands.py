"""The ``tq cluster`` commands, run against real nodes."""

from collections.abc import Sequence
from typing import Any

from tests.integration.cluster.processes import EAGER, Broker, Sandbox, eventually, tq
from tests.integration.cluster.replication.loaded_cluster import SETTINGS
from tq import Client


def nodes_of(sandbox: Sandbox, names: Sequence[str], others: Sequence[Broker]) -> list[Broker]:
    """Create nodes with the cluster's secret and a full peer list. From their next start, all nodes use ``EAGER``."""
    secret = sandbox.folder / "secret"
    placeholders = [Broker(sandbox.folder, {}, name) for name in names]
    peers = [{"id": node.name, "peer": node.peer_address, "client": node.address} for node in [*others, *placeholders]]
    cluster = {"secret_file": str(secret), "peers": peers, **SETTINGS["cluster"]}
    nodes = []
    for node in placeholders:
        ports = tuple(
            int(address.rpartition(":")[2]) for address in (node.address, node.peer_address, node.metrics_address)
        )
        nodes.append(Broker(sandbox.folder, {**SETTINGS, "cluster": cluster}, node.name, ports))
    sandbox.processes += nodes
    for node in [*others, *nodes]:
        node.argv[: len(EAGER)] = EAGER
    return nodes


def run_cluster_command(action: str, nodes: Sequence[Broker], via: Broker) -> str:
    completed = tq("cluster", action, *(node.name for node in nodes), "--yes", "--brokers", via.address)
    assert completed.returncode == 0, completed.stderr
    return completed.stderr


def status(node: Broker) -> dict[str, Any]:
    with Client(node.address) as client:
        return client.cluster_status()


def add(nodes: Sequence[Broker], via: Broker) -> str:
    for node in nodes:
        node.start()

    def wait() -> bool:
        return len([new for node in status(via)["nodes"] for new in node["newcomers"] or ()]) == len(nodes)

    eventually("all new nodes are waiting to be added", wait, nodes[0])
    return run_cluster_command(
        "add", nodes, nodes[0]
    )  # Any node accepts the command, even one that has not been added yet.
