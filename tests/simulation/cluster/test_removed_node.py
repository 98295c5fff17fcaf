"""A node that was removed from its cluster serves nothing, and sends its clients to a member."""

import pytest

from tests.simulation.cluster.membership_changes import add, change, newcomers
from tests.simulation.cluster.scripting import ScriptClient, elect_among
from tq.broker.broker import DISMISS_DRAIN_MS
from tq.broker.offline import rebuild
from tq.errors import InvalidRequest, NotLeader
from tq.protocol import messages as m
from tq.protocol.peer import REMOVED
from tq.raft.log.damage_messages import describe_removed_node
from tq.raft.membership import removal_marker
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
    cluster.run_until(lambda: cluster.broker(name).node.membership.is_removed, 20_000, f"{name} is removed")


@pytest.mark.parametrize("name", ["n1", "n4"], ids=["voter", "standby"])
def test_every_request_is_rejected_with_the_address_of_a_member(cluster: SimCluster, name: str) -> None:
    remove(cluster, name)
    assert not cluster.broker(name).is_ready
    cluster.run(500)
    members = {node.client for node in cluster.broker(elect_among(cluster)).router.address_book.nodes}
    client = cluster.hosts[name].connect()
    rid = client.ask(m.Hello, 1, 1, "script")
    cluster.run_until(lambda: rid in client.answers, 1_000, "HELLO is answered")
    assert REMOVED in client.answers[rid].features
    assert client.answers[rid].leader in members
    script_client = ScriptClient(cluster, name)
    for request in (m.Ping, m.ClusterStatus, m.Stats, m.Queues, m.Backup, m.Subscribe):
        with pytest.raises(NotLeader) as rejected:
            script_client.call(request)
        assert rejected.value.leader in members


def test_existing_connections_are_closed(cluster: SimCluster) -> None:
    ScriptClient(cluster, "n4").call(m.Subscribe)
    remove(cluster, "n4")
    cluster.run(DISMISS_DRAIN_MS + 1_000)
    assert all(connection.is_closed for connection in cluster.broker("n4").connections)


@pytest.mark.parametrize("name", ["n1", "n4"], ids=["voter", "standby"])
def test_the_removal_outlasts_a_restart_while_no_member_is_reachable(cluster: SimCluster, name: str) -> None:
    remove(cluster, name)
    cluster.network.isolate(name, cluster.hosts.keys() - {name})
    cluster.lose_power(name)
    cluster.start(name)
    cluster.run(500)
    with pytest.raises(NotLeader):
        ScriptClient(cluster, name).call(m.Queues)


def test_a_node_that_is_added_again_serves_after_a_restart(cluster: SimCluster) -> None:
    remove(cluster, "n4")
    host = cluster.hosts["n4"]
    assert host.identity is not None
    cluster_id = host.identity.cluster_id
    cluster.kill("n4")
    rebuild.begin(host.disk, host.random.fork(), "n4", cluster_id)
    host.disk.rename(f"lost-1/{removal_marker.FILE_NAME}", removal_marker.FILE_NAME)  # as if a crash had left it behind
    cluster.start("n4")
    cluster.run_until(lambda: newcomers(cluster) == ["n4"], 10_000, "n4 is waiting")
    change(cluster, "add", "n4")
    cluster.run(2_000)
    cluster.kill("n4")
    cluster.start("n4")
    assert not cluster.broker("n4").router.is_removed


def test_adding_a_removed_node_that_is_still_running_asks_for_a_restart(cluster: SimCluster) -> None:
    remove(cluster, "n4")
    with pytest.raises(InvalidRequest) as rejected:
        change(cluster, "add", "n4")
    assert describe_removed_node("n4") in rejected.value.message
