"""A broker that once ran as a single node connects to the cluster that its configuration lists."""

import shutil

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually
from tq import Client
from tq.errors import BrokerUnavailable


def start_alone_once(broker: Broker) -> None:
    """Give the broker a cluster of its own, then restore its configuration."""
    file = broker.data.parent / f"{broker.name}.toml"
    listed = file.read_text()
    sections = listed.split("\n[")
    file.write_text("\n[".join(section for section in sections if not section.startswith("cluster]")))
    broker.start_ready()
    assert broker.stop() == 0
    file.write_text(listed)


def is_waiting(broker: Broker) -> bool:
    return "waits_for" in broker.http("/health/ready")[1]


def test_node_rejects_clients_while_a_peer_belongs_to_another_cluster() -> None:
    with Sandbox() as sandbox:
        first, tried, _ = sandbox.brokers(3, {"limits": {"disk_free_min_bytes": 0}})
        start_alone_once(first)
        start_alone_once(tried)
        first.start_ready()  # The peers are down, as they are just before a cluster grows.
        with Client(first.address) as client:
            id = client.submit("t").id

        tried.start()
        eventually("both nodes wait", lambda: is_waiting(first) and "cannot accept tasks" in tried.tail(), first)
        for broker in (first, tried):
            assert not broker.is_ready()
            with Client(broker.address, timeout=0.5) as client, pytest.raises(BrokerUnavailable):
                client.submit("t")

        assert tried.stop() == 0
        shutil.rmtree(tried.data)
        tried.start()
        first.wait_ready()
        with Client(first.address) as client:
            assert client.get(id).id == id
