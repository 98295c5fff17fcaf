"""A member with a finding is replaced only if the other voters can continue without it."""

from contextlib import suppress

import pytest

from tests.simulation.cluster.rebuilding import lose_disk
from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal, leader_and_followers, started
from tq.broker.cluster.corruption_reports import REPORT_EXPIRY_MS
from tq.broker.offline import rebuild
from tq.broker.replica.snapshot_create import SnapshotCreator
from tq.diagnosis.nodes import find_node_problems
from tq.errors import Backpressure, BrokerUnavailable, InvalidRequest, NotLeader
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster


def corrupt(cluster: SimCluster, *names: str) -> dict[str, bytes]:
    """Give nodes a finding. The result receives the next incarnation of each one that is told to move its files."""
    successors: dict[str, bytes] = {}
    for name in names:
        cluster.hosts[name].store.finding = "a bad row"
        cluster.hosts[name]._member.on_replaced = lambda successor, name=name: successors.update({name: successor})
    cluster.run(1_500)
    return successors


def add(cluster: SimCluster, name: str) -> None:
    ScriptClient(cluster, cluster.leader()).call(m.ChangeCluster, "add", {"node": name})


def list_advice(cluster: SimCluster) -> dict[str, str]:
    status = ScriptClient(cluster, cluster.elect()).call(m.ClusterStatus).status
    return {problem.about: problem.command for problem in find_node_problems(status) if problem.code == "corrupt"}


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
def test_member_returns_as_the_incarnation_that_it_offered(position: int) -> None:
    cluster = started()
    name = leader_and_followers(cluster)[position]
    ScriptClient(cluster, name).submit(1)
    successors = corrupt(cluster, name)
    cluster.run(2 * REPORT_EXPIRY_MS)
    assert (list_advice(cluster), successors) == ({name: f"tq cluster add {name}"}, {})
    for _ in range(3):  # A leader first steps down, and a repeated request changes nothing.
        with suppress(Backpressure, BrokerUnavailable, NotLeader):
            add(cluster, name)
        cluster.run(1_500)
    host = cluster.hosts[name]
    cluster_id, old = host.identity.cluster_id, host.identity.incarnation
    assert cluster.hosts[cluster.leader()].node.membership.records[name].incarnation == successors[name] != old
    lose_disk(cluster, host.name)
    rebuild.begin(host.disk, host.random, name, cluster_id, successors[name])
    cluster.start(name)
    assert_replicas_equal(cluster)
    assert not list_advice(cluster)
    cluster.kill(cluster.elect())
    cluster.elect()
    assert ScriptClient(cluster, name).state(1) == "pending"


@pytest.mark.parametrize("obstacle", ["voter is down", "voter is silent", "all are corrupt"])
def test_rejected_repair_changes_nothing(obstacle: str) -> None:
    cluster = started()
    leader, name, other = leader_and_followers(cluster)
    successors = corrupt(cluster, *(cluster.hosts if obstacle == "all are corrupt" else [name]))
    if obstacle == "voter is down":
        cluster.kill(other)
    elif obstacle == "voter is silent":
        cluster.hosts[other].node.send = lambda _peer, _message: None
    cluster.run(1_500)
    before = cluster.hosts[leader].node.membership.list_index
    with pytest.raises(Backpressure if obstacle == "voter is silent" else InvalidRequest):
        add(cluster, name)
    cluster.run(3_000)
    assert (cluster.hosts[leader].node.membership.list_index, successors) == (before, {})
    ScriptClient(cluster, leader).submit(1)


def test_node_that_waits_for_a_snapshot_is_not_an_intact_source(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotCreator, "tick", lambda _self: None)  # A corrupt store yields no snapshot.
    cluster = SimCluster(1)
    for host in cluster.hosts.values():
        host.segment_bytes, host.keep_bytes = 1_500, 0
    cluster.start_all()
    leader, other, behind = leader_and_followers(cluster)
    cluster.kill(behind)
    client = ScriptClient(cluster, leader)
    for number in range(1, 60):
        client.submit(number)
    cluster.run(15_000)
    corrupt(cluster, leader, other)
    cluster.start(behind)
    cluster.run(15_000)
    assert cluster.hosts[behind].node.last_index < cluster.hosts[leader].node.journal.base_index
    assert ScriptClient(cluster, leader).call(m.ClusterStatus).status["may_lose"] == 0
    assert list_advice(cluster) == dict.fromkeys([leader, other], "tq restore --help")
    for name in (leader, other):
        assert cluster.broker(name).remote_nodes.corruption.find_intact_address() is None
        with pytest.raises(InvalidRequest, match="--salvage"):
            add(cluster, name)


@pytest.mark.parametrize("position", [0, 1])
def test_corrupt_leader_hands_over_to_a_node_that_can_repair_it(position: int) -> None:
    cluster = started()
    leader, *followers = leader_and_followers(cluster)
    old = cluster.broker(followers.pop(position)).status
    report = old.node_status
    old.node_status = lambda: {key: value for key, value in report().items() if key != "corrupt_nodes"}
    corrupt(cluster, leader)
    assert list_advice(cluster) == {leader: f"tq cluster add {leader}"}
    with suppress(Backpressure, BrokerUnavailable, NotLeader):
        add(cluster, leader)
    cluster.run(1_500)
    assert [cluster.leader()] == followers
