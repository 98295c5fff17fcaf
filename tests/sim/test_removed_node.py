"""A node that was removed from its cluster serves nothing, and sends its clients to a member."""

from __future__ import annotations

import pytest

from tests.sim.test_cluster_scripts import Talk
from tests.sim.test_grown_brokers import add, change
from tq.broker.broker import REMOVED_DRAIN_MS
from tq.errors import NotLeader
from tq.protocol import messages as m
from tq.protocol.peer import REMOVED
from tq.sim.cluster import SimCluster


@pytest.fixture
def cluster() -> SimCluster:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    add(cluster, "n4")
    cluster.run(1_000)
    return cluster


def remove(cluster: SimCluster, name: str) -> None:
    change(cluster, "remove", name)
    cluster.run_until(lambda: cluster.broker(name).node.voting.removed, 20_000, f"{name} is removed")


@pytest.mark.parametrize("name", ["n1", "n4"], ids=["voter", "standby"])
def test_every_request_is_rejected_with_the_address_of_a_member(cluster: SimCluster, name: str) -> None:
    remove(cluster, name)
    assert not cluster.broker(name).is_ready
    cluster.run(500)
    members = {node.client for node in cluster.broker(cluster.elect_among()).routing.roster.nodes}
    client = cluster.hosts[name].connect()
    rid = client.ask(m.Hello, 1, 1, "script")
    cluster.run_until(lambda: rid in client.answers, 1_000, "HELLO is answered")
    assert REMOVED in client.answers[rid].features
    assert client.answers[rid].leader in members
    talk = Talk(cluster, name)
    for request in (m.Ping, m.ClusterStatus, m.Stats, m.Queues, m.Backup, m.Subscribe):
        with pytest.raises(NotLeader) as rejected:
            talk.call(request)
        assert rejected.value.leader in members


def test_existing_connections_are_closed(cluster: SimCluster) -> None:
    Talk(cluster, "n4").call(m.Subscribe)
    remove(cluster, "n4")
    cluster.run(REMOVED_DRAIN_MS + 1_000)
    assert all(connection.is_closed for connection in cluster.broker("n4").connections)
