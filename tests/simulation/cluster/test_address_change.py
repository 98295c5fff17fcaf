"""Nodes restart at a new address that only their own configuration contains."""

import pytest

from tests.simulation.cluster.membership_changes import add
from tests.simulation.cluster.rebuilding import lose_disk, rebuilt
from tests.simulation.cluster.scripting import ScriptClient, _quiet, assert_replicas_equal, leader_and_followers  # noqa: F401 - a fixture
from tq.config import PeerEntry
from tq.protocol import messages as m
from tq.protocol.peer import NODES
from tq.raft.log.voter_lists import MemberRecord
from tq.sim.cluster import SimCluster


def started() -> SimCluster:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    return cluster


def new_entry(name: str) -> PeerEntry:
    number = int(name[1:])
    return PeerEntry(name, f"127.0.0.1:{9_000 + number}", f"127.0.0.1:{9_100 + number}")


def move(cluster: SimCluster, name: str) -> None:
    cluster.kill(name)
    cluster.hosts[name].configure(new_entry(name))
    cluster.start(name)


def member_records(cluster: SimCluster, name: str) -> dict[str, MemberRecord]:
    return dict(cluster.broker(name).node.membership.records)


def addresses(cluster: SimCluster, name: str) -> dict[str, tuple[str, ...]]:
    """Return each member's addresses according to the log of ``name``."""
    return {id: record.addresses for id, record in member_records(cluster, name).items()}


@pytest.mark.parametrize("role", ["leader", "voter", "follower"])
def test_address_change_keeps_role(role: str) -> None:
    cluster = started()
    leader, voter, _ = leader_and_followers(cluster)
    add(cluster, "n4")
    moved = {"leader": leader, "voter": voter, "follower": "n4"}[role]
    stays = voter if role == "leader" else leader
    before = member_records(cluster, stays)
    client = cluster.hosts[stays].connect()
    client.ask(m.Hello, 1, 1, "test", [NODES])
    move(cluster, moved)
    new = new_entry(moved)
    cluster.run_until(lambda: addresses(cluster, stays)[moved] == (new.peer, new.client), 10_000, "the log has it")
    cluster.run(100)
    assert isinstance(client.pushes[-1], m.Nodes)
    assert new.client in client.pushes[-1].addresses
    for name, record in member_records(cluster, stays).items():
        assert (record.incarnation, record.state) == (before[name].incarnation, before[name].state)
    for name in cluster.hosts:  # Their configuration files still have the old address
        cluster.kill(name)
        cluster.start(name)
    cluster.run(3_000)
    ScriptClient(cluster, cluster.elect()).submit(1)
    for name, host in cluster.hosts.items():
        assert len(host.reachable) == 3, name
    assert_replicas_equal(cluster)


def test_static_cluster_finds_nodes_that_move_one_at_a_time() -> None:
    cluster = started()
    for name in ("n1", "n2"):
        move(cluster, name)
        cluster.run(5_000)
    for name in ("n1", "n2"):
        cluster.kill(name)
    for name in ("n1", "n2"):
        cluster.start(name)
    cluster.kill("n3")
    cluster.run(5_000)
    ScriptClient(cluster, cluster.elect()).submit(1)


def test_all_nodes_move_with_updated_configuration() -> None:
    """The log contains only the old addresses."""
    cluster = started()
    add(cluster, "n4")
    for name in cluster.hosts:
        cluster.kill(name)
    for name, host in cluster.hosts.items():
        host.configure(*map(new_entry, cluster.hosts))
        cluster.start(name)
    cluster.run(5_000)
    ScriptClient(cluster, cluster.elect()).submit(1)
    assert all(host.reachable for host in cluster.hosts.values())


def test_lost_node_returns_on_another_machine() -> None:
    cluster = started()
    leader, lost, _ = leader_and_followers(cluster)
    lose_disk(cluster, lost)
    cluster.run(3_000)  # Wait until the node is detected as unavailable
    cluster.hosts[lost].configure(new_entry(lost))
    rebuilt(cluster, ScriptClient(cluster, leader), lost)
    new = new_entry(lost)
    cluster.run_until(lambda: addresses(cluster, leader)[lost] == (new.peer, new.client), 10_000, "the log has it")


@pytest.mark.parametrize("is_lost", [False, True])
def test_unchanged_address_writes_nothing(is_lost: bool) -> None:
    cluster = started()
    for name in list(cluster.hosts):
        cluster.kill(name)
        cluster.start(name)
        cluster.run(3_000)
    if is_lost:
        leader, lost, _ = leader_and_followers(cluster)
        lose_disk(cluster, lost)
        cluster.run(3_000)
        rebuilt(cluster, ScriptClient(cluster, leader), lost)
        cluster.run(3_000)
    for name in cluster.hosts:
        assert not any(addresses(cluster, name).values()), "an older version can go on"


def test_node_with_empty_log_finds_moved_leader() -> None:
    cluster = started()
    leader, moved, _ = leader_and_followers(cluster)
    add(cluster, "n4")
    cluster.kill("n4")
    move(cluster, moved)
    cluster.run_until(lambda: bool(addresses(cluster, leader)[moved]), 10_000, "the log has it")
    cluster.start("n4")
    cluster.kill(leader)
    cluster.run_until(lambda: moved in cluster.hosts["n4"].reachable, 10_000, "n4 finds it")
