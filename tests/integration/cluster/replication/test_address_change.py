"""A node changes its addresses with only an edit of its own configuration and a restart."""

from tests.integration.cluster.processes import Broker, Sandbox, eventually, find_free_ports, start_all
from tests.integration.cluster.replication.loaded_cluster import SETTINGS, config_of
from tq import Client


def test_peers_and_clients_find_a_node_at_its_new_address(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    moved = next(node for node in nodes if not node.is_leader())
    survivor, killed = (node for node in nodes if node is not moved)
    text = config_of(moved).read_text()
    moved.stop()
    ports = find_free_ports(3)
    new = Broker(sandbox.folder, {}, moved.name, (ports[0], ports[1], ports[2]))
    sandbox.processes.append(new)
    for old, replacement in (
        (moved.address, new.address),
        (moved.peer_address, new.peer_address),
        (moved.metrics_address, new.metrics_address),
    ):
        text = text.replace(old, replacement)
    config_of(new).write_text(text)
    new.start_ready()
    with Client(survivor.address) as client:
        eventually("the status lists the new address", lambda: new.address in reachable_addresses(client), new)
        killed.kill()
        assert client.submit("echo", b"x").outcome == "created", "the moved node must be part of the quorum"


def reachable_addresses(client: Client) -> list[str]:
    return [node["address"] for node in client.cluster_status()["nodes"] if node["reachable"]]
