"""The leader bases `tq cluster add` and `tq cluster remove` on the current state of the nodes."""

from typing import Any

import pytest

from tests.simulation.cluster.membership_changes import READY_MS, add, change, newcomers, shown
from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal, elect_among, leader_and_followers
from tq.config import PeerEntry
from tq.errors import Backpressure, InvalidRequest
from tq.protocol import messages as m
from tq.raft.log import checksummed_file
from tq.raft.membership import bootstrap
from tq.raft.transport.rejected_peers import EXPIRY_MS
from tq.sim.cluster import SimCluster
from tq.sim.disk import SimDisk
from tq.store.memory import MemoryStore


@pytest.fixture
def cluster() -> SimCluster:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    return cluster


def plan(cluster: SimCluster, **changes: list[str]) -> Any:
    return ScriptClient(cluster, elect_among(cluster)).call(m.ChangeCluster, "plan", changes).answer


def refused_kinds(cluster: SimCluster, name: str) -> set[str | None]:
    nodes = shown(cluster, elect_among(cluster))["nodes"]
    return {node["peers"].get(name, {}).get("refused_kind") for node in nodes if node["reachable"]}


def test_an_empty_directory_is_forgotten_when_its_broker_stops(cluster: SimCluster) -> None:
    leader, name, _ = leader_and_followers(cluster)
    ScriptClient(cluster, leader).submit(1)
    host = cluster.hosts[name]
    cluster.kill(name)
    good = host.disk, host.store
    host.disk = SimDisk()
    host.store = MemoryStore(host.disk.step)
    cluster.start(name)
    for _ in range(3 * EXPIRY_MS // 500):
        cluster.run(500)
        assert plan(cluster, add=[name])["replaced"] == [name]
    assert refused_kinds(cluster, name) == {"empty"}

    cluster.kill(name)
    cluster.run(EXPIRY_MS)
    assert refused_kinds(cluster, name) == {None}
    assert plan(cluster, add=[name])["replaced"] == []
    with pytest.raises(Backpressure):
        ScriptClient(cluster, leader).call(m.ChangeCluster, "add", {"node": name})
    host.disk, host.store = good
    cluster.start(name)
    assert_replicas_equal(cluster)


def test_add_reports_why_a_running_node_is_rejected(cluster: SimCluster) -> None:
    host = cluster.add_host("n4", "n1", "n2", "n4")
    foreign = bootstrap.IdentityRecord("n4", bytes(16), b"o" * 16, dict.fromkeys(["n1", "n2", "n4"], bytes(16)))
    checksummed_file.replace(host.disk, bootstrap.FILE_NAME, foreign.encode())
    cluster.start("n4")
    cluster.run(1_000)
    reason = cluster.broker(elect_among(cluster)).status.peer_statistics()["n4"]["refused"]
    with pytest.raises(InvalidRequest) as rejected:
        plan(cluster, add=["n4"])
    assert reason in rejected.value.message
    cluster.kill("n4")
    cluster.run(EXPIRY_MS)
    assert refused_kinds(cluster, "n4") == {None}
    with pytest.raises(InvalidRequest) as rejected:
        plan(cluster, add=["n4"])
    assert reason in rejected.value.message


def test_two_new_nodes_with_one_address_are_rejected_before_either_is_added(cluster: SimCluster) -> None:
    first, second = cluster.add_host("n4", "n1", "n2", "n4"), cluster.add_host("n5", "n1", "n2", "n5")
    second.configure(PeerEntry("n5", second.config.peer_entry.peer, first.config.peer_entry.client))
    cluster.start("n4")
    cluster.start("n5")
    cluster.run_until(lambda: newcomers(cluster) == ["n4", "n5"], 5_000, "both wait")
    with pytest.raises(InvalidRequest, match=first.config.peer_entry.client):
        plan(cluster, add=["n4", "n5"])


@pytest.mark.parametrize("is_founder", [False, True])
def test_a_removed_node_is_distinguished_from_a_mistyped_name(cluster: SimCluster, is_founder: bool) -> None:
    leader, follower, _ = leader_and_followers(cluster)
    add(cluster, "n4")
    name = follower if is_founder else "n4"
    cluster.kill(name)
    change(cluster, "remove", name)
    cluster.run_until(lambda: name not in cluster.broker(leader).node.membership.members, 3 * READY_MS, "it is removed")
    cluster.run(2 * READY_MS)
    others = [other for other in cluster.hosts if other != name]
    for other in others:
        cluster.kill(other)
    for other in others:
        cluster.start(other)
    cluster.run(2_000)
    assert plan(cluster, remove=[name])["removed"] == [name]
    with pytest.raises(InvalidRequest):
        plan(cluster, remove=["n9"])
