"""Tests of complete brokers in which a node loses its disk and is rebuilt, and the old disk then returns.

The brokers use real handshakes. test_lost_disks.py tests the Raft layer in isolation.
"""

import pytest

from tests.simulation.cluster.membership_changes import READY_MS, add, change, voters
from tests.simulation.cluster.rebuilding import lose_disk, rebuilt
from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal, leader_and_followers, started
from tests.unit.broker.rig import task_id
from tq.errors import InvalidRequest
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster
from tq.sim.host import SyncedEntries


@pytest.mark.parametrize("is_cut", [False, True], ids=["by log", "by snapshot"])
def test_rebuilt_broker_catches_up_and_forms_quorum(is_cut: bool) -> None:
    cluster = SimCluster(1)
    for host in cluster.hosts.values():
        host.segment_bytes, host.keep_bytes = (1_500, 0) if is_cut else (host.segment_bytes, host.keep_bytes)
    cluster.start_all()
    leader, lost, other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, leader)
    for number in range(60):
        script_client.submit(number)
    lose_disk(cluster, lost)
    cluster.run(3_000)
    rebuilt(cluster, ScriptClient(cluster, other), lost)
    script_client.submit(100)
    cluster.elect()
    cluster.settle()
    assert (cluster.installations > 0) == is_cut
    assert set(cluster.broker(leader).node.membership.voters) == {leader, lost, other}
    cluster.kill(leader)
    cluster.elect()
    again = ScriptClient(cluster, lost)
    again.submit(101)
    for number in (0, 29, 100, 101):
        assert again.call(m.GetTask, task_id(number), linearizable=True).task["state"] == "pending"
    assert_replicas_equal(cluster)


@pytest.mark.parametrize("removed", [["n2"], ["n2", "n3"]], ids=["one listed peer is left", "no listed peer is left"])
@pytest.mark.parametrize("is_cut", [False, True], ids=["by log", "by snapshot"])
def test_rebuilt_broker_follows_leader_that_its_configuration_omits(is_cut: bool, removed: list[str]) -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    added = ["n4", "n5"][: len(removed)]
    add(cluster, *added)
    for name in removed:
        change(cluster, "remove", name)
    members = {*cluster.hosts} - {*removed}
    cluster.run_until(lambda: set(voters(cluster)) == members, 4 * READY_MS, "the voters are replaced")
    cluster.run(1_000)
    for name in removed:
        cluster.kill(name)
        del cluster.hosts[name]
    for name, host in cluster.hosts.items():
        if is_cut:
            cluster.kill(name)
            host.segment_bytes, host.keep_bytes = 1_500, 0
            cluster.start(name)
    change(cluster, "transfer", "n4", to="n4")
    cluster.run_until(lambda: cluster.leader() == "n4", 3_000, "n4 leads")
    script_client = ScriptClient(cluster, "n4")
    for number in range(30):
        script_client.submit(number)
    lose_disk(cluster, "n1")
    cluster.run(3_000)
    installations = cluster.installations

    rebuilt(cluster, script_client, "n1")

    script_client.submit(100)
    index = cluster.broker("n4").applied_index
    cluster.run_until(lambda: cluster.broker("n1").applied_index >= index, 20_000, "n1 has caught up")
    assert (cluster.installations > installations) == is_cut
    ScriptClient(cluster, "n1").submit(101)
    assert_replicas_equal(cluster)


def test_old_disk_is_disconnected_and_rejected() -> None:
    """In this worst case, the old node keeps running, hidden from the leader, while it is replaced."""
    cluster = started()
    leader, lost, other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, leader)
    script_client.submit(1)
    with pytest.raises(InvalidRequest, match="running with its current data directory"):
        script_client.call(m.ChangeCluster, "replace", {"node": lost, "incarnation": b"n" * 16})
    node = cluster.broker(leader).node
    node.replace_voter(lost, b"n" * 16)
    cluster.hosts[leader].wake_ms = cluster.now_ms
    cluster.run_until(
        lambda: lost not in cluster.hosts[leader].reachable and lost not in cluster.hosts[other].reachable, 5_000, "cut"
    )
    script_client.submit(2)
    applied = cluster.broker(lost).applied_index
    cluster.run(3_000)
    assert cluster.broker(lost).applied_index == applied
    assert cluster.leader() == leader
    peers = cluster.hosts[lost].peers
    assert peers is not None
    assert any("was rebuilt on another data directory" in rejection for rejection in peers.refusals)
    assert cluster.broker(other).applied_index > applied


def test_the_old_disk_comes_back_in_place_of_the_rebuilt_one() -> None:
    cluster = started()
    leader, lost, _other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, leader)
    script_client.submit(1)
    disk, store = lose_disk(cluster, lost)
    cluster.run(100)
    rebuilt(cluster, script_client, lost)
    cluster.settle()
    host = cluster.hosts[lost]
    cluster.kill(lost)
    new = host.disk, host.store, host.synced_entries
    host.disk, host.store, host.synced_entries = disk, store, SyncedEntries()
    cluster.start(lost)
    script_client.submit(2)
    cluster.run(3_000)
    assert host.reachable == []
    assert cluster.leader() == leader
    cluster.kill(lost)
    host.disk, host.store, host.synced_entries = new
    assert_replicas_equal(cluster)
