"""A real broker that was once started alone meets the cluster that its configuration lists."""

from __future__ import annotations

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


def waits(broker: Broker) -> bool:
    return "waits_for" in broker.http("/health/ready")[1]


def test_a_node_serves_nobody_while_a_peer_belongs_to_another_cluster() -> None:
    with Sandbox() as ground:
        first, tried, _ = ground.brokers(3, {"limits": {"disk_free_min_bytes": 0}})
        start_alone_once(first)
        start_alone_once(tried)
        first.start_ready()  # its peers are down, as when it is about to grow
        with Client(first.address) as client:
            id = client.submit("t").id

        tried.start()
        eventually("both nodes wait", lambda: waits(first) and "cannot accept tasks" in tried.tail(), first)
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
