"""A node listens elsewhere after a restart, by its own configuration alone."""

from __future__ import annotations

from tests.integration.cluster.processes import Broker, Sandbox, eventually, find_free_ports, start_all
from tests.integration.cluster.test_rebuild import SETTINGS, config_of
from tq import Client


def test_the_others_and_clients_find_a_node_that_moved(ground: Sandbox) -> None:
    nodes = ground.brokers(3, SETTINGS)
    start_all(nodes)
    moved = next(node for node in nodes if not node.is_leader())
    stays, gone = (node for node in nodes if node is not moved)
    text = config_of(moved).read_text()
    moved.stop()
    ports = find_free_ports(3)
    new = Broker(ground.folder, {}, moved.name, (ports[0], ports[1], ports[2]))
    ground.processes.append(new)
    for old, now in ((moved.address, new.address), (moved.peer_address, new.peer_address), (moved.metrics_address, new.metrics_address)):  # fmt: skip
        text = text.replace(old, now)
    config_of(new).write_text(text)
    new.start_ready()
    with Client(stays.address) as client:
        eventually("it is shown there", lambda: new.address in shown(client), new)
        gone.kill()
        assert client.submit("echo", b"x").outcome == "created", "it takes two, who find each other"


def shown(client: Client) -> list[str]:
    return [node["address"] for node in client.cluster_status()["nodes"] if node["reachable"]]
