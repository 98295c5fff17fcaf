"""Adding and removing nodes in a working cluster of complete brokers with real handshakes."""

from typing import Any

import pytest

from tests.simulation.cluster.membership_changes import READY_MS, add, change, newcomers, shown, voters
from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal, elect_among, leader_and_followers
from tq import limits
from tq.broker.cluster_member import REMOVED_PEER_LINGER_MS
from tq.broker.offline import rebuild
from tq.config import PeerEntry
from tq.errors import Backpressure, InvalidRequest
from tq.protocol import messages as m
from tq.raft.log.damage_messages import describe_removed_node
from tq.raft.log.voter_lists import PATH, MemberState
from tq.raft.membership.bootstrap import Identity
from tq.sim.cluster import SimCluster
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom
from tq.store.memory import MemoryStore


def membership_statuses(status: dict[str, Any]) -> dict[str, str]:
    return {node["id"]: node["standing"] for node in status["nodes"]}


def test_cluster_grows_to_five_and_shrinks_to_other_three() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    leader, *_ = leader_and_followers(cluster)
    for number in range(20):
        ScriptClient(cluster, leader).submit(number)
    add(cluster, "n4")
    three = dict.fromkeys(["n1", "n2", "n3"], "votes")
    assert membership_statuses(shown(cluster, "n1")) == three | {"n4": "spare"}
    add(cluster, "n5")
    cluster.run(1_000)
    assert membership_statuses(shown(cluster, "n1")) == three | {"n4": "joins", "n5": "joins"}
    assert shown(cluster, "n1")["may_lose"] == 1
    cluster.run_until(lambda: len(voters(cluster)) == 5, READY_MS + 8_000, "five vote")
    status = shown(cluster, cluster.elect())
    assert membership_statuses(status) == dict.fromkeys(["n1", "n2", "n3", "n4", "n5"], "votes")
    assert status["may_lose"] == 2
    ScriptClient(cluster, "n5").submit(100)
    for gone in ("n1", "n2"):
        change(cluster, "remove", gone)
        cluster.run_until(lambda gone=gone: voters(cluster) and gone not in voters(cluster), 5_000, f"{gone} is gone")  # type: ignore[misc]
        cluster.run(1_000)
        assert cluster.broker(gone).router.is_removed
        cluster.kill(gone)
        del cluster.hosts[gone]
    assert voters(cluster) == ("n3", "n4", "n5")
    ScriptClient(cluster, cluster.elect()).submit(101)
    assert_replicas_equal(cluster)


def test_restarted_node_follows_leader_added_during_downtime() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    add(cluster, "n4")
    cluster.run(1_000)
    cluster.kill("n4")
    add(cluster, "n5", "n6")
    cluster.run_until(lambda: len(voters(cluster)) == 5, 3 * READY_MS, "five vote")
    cluster.run(500)
    change(cluster, "transfer", "n5", to="n5")
    cluster.run_until(lambda: cluster.leader() == "n5", 3_000, "n5 leads")
    cluster.start("n4")
    cluster.run_until(lambda: "n5" in cluster.broker("n4").node.membership.members, 5_000, "n4 has the list")
    ScriptClient(cluster, "n4").submit(1)
    assert_replicas_equal(cluster)


def test_uncommitted_removal_does_not_isolate_node() -> None:
    """No node was ever added, so the log contains no addresses."""
    cluster = SimCluster(1, size=5)
    cluster.start_all()
    old = cluster.elect()
    gone = cluster.followers()[0]
    cluster.run(1_000)
    cluster.network.isolate(old, cluster.hosts)
    node = cluster.broker(old).node
    node.change_voters([voter for voter in node.membership.voters if voter != gone])
    cluster.run(2 * REMOVED_PEER_LINGER_MS)
    assert gone not in node.membership.members
    if elect_among(cluster, old) != gone:
        ScriptClient(cluster, elect_among(cluster, old)).call(m.ChangeCluster, "transfer", {"to": gone})
    cluster.run_until(lambda: cluster.leader() == gone, 3_000, "it leads")
    cluster.network.heal()
    cluster.run_until(lambda: gone in node.membership.members, 15_000, "the list is cut away")
    assert_replicas_equal(cluster)


def test_non_voter_cannot_become_leader() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.run_until(lambda: newcomers(cluster) == ["n4"], 5_000, "n4 waits")
    for is_added in (False, True):
        if is_added:
            cluster.run_until(lambda: newcomers(cluster) == ["n4"], 5_000, "the next leader knows it, too")
            change(cluster, "add", "n4")
            cluster.run(2_000)
        old = elect_among(cluster)
        assert cluster.broker(old).leadership.transfer.try_start("it stops")
        cluster.run_until(lambda old=old: cluster.leader() not in (None, old), 150, "another leader")  # type: ignore[misc]


def test_non_voter_disk_state_causes_no_rejections() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    leader, follower, _ = leader_and_followers(cluster)
    add(cluster, "n4")
    cluster.run(2_000)
    leadership = cluster.broker(leader).leadership
    for full in (follower, "n4"):
        leadership.disk_watch.on_peer_report(full, True)
        assert not leadership.is_disk_full()


def test_metrics_report_cluster_while_node_waits_to_join() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    leader = cluster.elect()
    cluster.run(6_000)  # Wait for the peers' status reports
    assert cluster.broker(leader).status.cached_cluster_status() is not None
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.run_until(lambda: newcomers(cluster) == ["n4"], 5_000, "n4 waits")
    assert cluster.broker(leader).status.cached_cluster_status() is not None


def test_removed_node_learns_of_removal_without_leader() -> None:
    """The leader may die before it notifies the removed node, whose messages are then ignored."""
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    add(cluster, "n4")
    cluster.run(1_000)
    cluster.broker("n4").node.membership.handle_removed = lambda _index: None  # type: ignore[method-assign]
    change(cluster, "remove", "n4")
    cluster.run(REMOVED_PEER_LINGER_MS + 1_000)
    assert cluster.broker("n4").router.is_removed
    assert cluster.hosts["n4"].reachable == []


def test_invalid_changes_are_rejected_with_reason() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    with pytest.raises(InvalidRequest, match=r"cannot add n4: no node with that ID"):
        change(cluster, "add", "n4")
    with pytest.raises(InvalidRequest, match=r"cannot remove n2: .* at least 3"):
        change(cluster, "remove", "n2")
    with pytest.raises(InvalidRequest, match=r"cannot remove n9: .* n1, n2 and n3"):
        change(cluster, "plan", "", remove=["n9"])


def test_only_voter_cannot_be_removed() -> None:
    cluster = SimCluster(1, size=1)
    cluster.start_all()
    with pytest.raises(InvalidRequest) as raised:
        change(cluster, "remove", "n1")
    assert raised.value.detail["voters"] == ["n1"]


def test_opposite_change_is_ordered_after_pending_change() -> None:
    """Otherwise the second change would find nothing to revert and report success before the first took effect."""
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.run_until(lambda: newcomers(cluster) == ["n4"], 5_000, "n4 waits")
    broker = cluster.broker(elect_among(cluster))
    adding, voting = broker.leadership.membership, broker.node.membership
    adding.add("n4", lambda _answer: None)
    with pytest.raises(Backpressure):
        adding.remove("n4", lambda _answer: None)
    cluster.run_until(lambda: "n4" in voting.members, 1_000, "n4 is added")
    cluster.run(100)
    adding.remove("n4", lambda _answer: None)
    with pytest.raises(Backpressure):
        adding.add("n4", lambda _answer: None)
    cluster.run_until(lambda: "n4" not in voting.members, 1_000, "n4 is gone")


def test_voter_stays_when_only_standby_is_down() -> None:
    """Removing the voter would leave two voters instead of three."""
    cluster = SimCluster(1)
    cluster.start_all()
    add(cluster, "n4")
    cluster.run(2_000)
    cluster.kill("n4")
    gone = min({"n1", "n2"} - {cluster.elect()})
    cluster.run_until(lambda: cluster.broker(cluster.elect()).node.is_unavailable("n4"), 15_000, "n4 is silent")
    rejection = f"cannot remove {gone} now: n4 .* cannot be reached"
    with pytest.raises(InvalidRequest, match=rejection):
        change(cluster, "remove", gone)
    with pytest.raises(InvalidRequest, match=rejection):
        change(cluster, "plan", "", remove=[gone])
    cluster.start("n4")
    cluster.run(2_000)
    change(cluster, "remove", gone)
    cluster.run_until(lambda: "n4" in voters(cluster) and gone not in voters(cluster), 2 * READY_MS, "n4 votes")


def test_added_node_detects_rolled_back_peers() -> None:
    """The peers sent their marks while the node was waiting to join."""
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    copy = cluster.hosts["n1"].disk.clone()
    cluster.kill("n1")
    cluster.start("n1")
    add(cluster, "n4")
    cluster.run(2_000)
    new = cluster.hosts["n4"].identity
    assert new is not None
    assert new.is_formed
    old = Identity(copy, SeededRandom(1), node_id="n1", peers=["n2", "n3"], has_journal=True)
    assert "runs on an older copy of its data directory" in str(new.validate_peer(old.build_ident()))


def test_at_most_seven_of_eight_joining_nodes_vote() -> None:
    """Their configuration lists only the first three nodes, and any node may be the leader."""
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    for number in range(4, 9):
        cluster.add_host(f"n{number}", "n1", "n2", "n3")
        cluster.start(f"n{number}")
        if number == 5:
            cluster.run_until(lambda: len(voters(cluster)) == 5, 2 * READY_MS, "five vote")
            change(cluster, "transfer", "", to="n5")
            cluster.run_until(lambda: cluster.leader() == "n5", 3_000, "a node leads that no file names")
    cluster.run_until(lambda: len(voters(cluster)) == 7, 3 * READY_MS, "seven vote")
    cluster.run(READY_MS)
    assert len(voters(cluster)) == 7
    assert len(cluster.broker("n5").node.membership.members) == 8


def test_node_with_unreachable_address_is_not_added() -> None:
    """A mistyped address is harmless, even when there is only one voter."""
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.network.addresses["n4"] = "127.0.0.1:1"
    cluster.run(3_000)
    with pytest.raises(InvalidRequest, match=r"cannot add n4: n\d cannot reach it at 127\.0\.0\.1:8004"):
        change(cluster, "add", "n4")
    assert cluster.broker("n1").node.membership.members == ["n1", "n2", "n3"]


def test_addition_can_be_retried_while_the_members_are_still_connecting() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    manager = cluster.broker(cluster.elect()).leadership.membership
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.run_until(lambda: manager.join_requests.find("n4") is not None, 5_000, "n4 asks to join")
    with pytest.raises(Backpressure):
        manager.add("n4", lambda _answer: None)
    assert "n4" in change(cluster, "add", "n4")["members"]


def test_vm_snapshot_from_before_growth_is_rejected() -> None:
    """The restored node would become a second leader, even if the snapshot is only seconds old."""
    cluster = SimCluster(1, size=1)
    alone = cluster.hosts["n1"]
    cluster.start("n1")
    cluster.elect()
    cluster.kill("n1")
    new = [cluster.add_host(name, "n1", "n2", "n3") for name in ("n2", "n3")]
    alone.configure(*new[0].config.cluster.peers)
    for name in cluster.hosts:
        cluster.start(name)
    cluster.run_until(lambda: newcomers(cluster) == ["n2", "n3"], 5_000, "they wait")
    for name in ("n2", "n3"):
        change(cluster, "add", name)
    cluster.run(READY_MS - 1_000)
    image = alone.disk.clone()
    cluster.run_until(lambda: len(voters(cluster)) == 3, 2 * READY_MS, "three vote")
    cluster.run(1_000)
    old = Identity(image, SeededRandom(1), node_id="n1", peers=["n2", "n3"], has_journal=True)
    for host in new:
        assert host.identity is not None
        assert "runs on an older copy of its data directory" in str(host.identity.validate_peer(old.build_ident()))


def test_single_voter_survives_mistyped_address() -> None:
    """If the quorum grew to two, the node could never become the leader again."""
    cluster = SimCluster(1, size=1)
    alone = cluster.hosts["n1"]
    cluster.start("n1")
    ScriptClient(cluster, cluster.elect()).submit(1)
    cluster.kill("n1")
    new = cluster.add_host("n2", "n1", "n2", "n3")
    alone.configure(*new.config.cluster.peers)
    for name in cluster.hosts:
        cluster.start(name)
    cluster.network.addresses["n2"] = "127.0.0.1:1"
    cluster.run(3_000)
    with pytest.raises(InvalidRequest, match=r"cannot add n2: n1 cannot reach it at 127\.0\.0\.1:8002"):
        change(cluster, "add", "n2")
    for name in cluster.hosts:
        cluster.kill(name)
    cluster.start("n1")
    ScriptClient(cluster, cluster.elect()).submit(2)
    assert voters(cluster) == ("n1",)


def test_node_unreachable_from_a_member_is_not_added() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    leader, other, _ = leader_and_followers(cluster)
    cluster.network.cut(other, "n4")
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.run(8_000)
    with pytest.raises(InvalidRequest, match=rf"{other} cannot reach it at \S+: .* timed out"):
        change(cluster, "add", "n4")
    (new,) = next(node for node in shown(cluster, leader)["nodes"] if node["id"] == leader)["newcomers"]
    assert (new["reachable"], new["reason"]) == (False, f"the connection attempt timed out (from {other})")
    cluster.kill(other)
    cluster.run(1_000)
    change(cluster, "add", "n4")


def test_newly_added_node_does_not_block_additions() -> None:
    """The new member has not connected to the next one."""
    cluster = SimCluster(1)
    cluster.start_all()
    leader = cluster.elect()
    cluster.network.cut("n4", "n5")
    for name in ("n4", "n5"):
        cluster.add_host(name)
        cluster.start(name)
    cluster.run_until(lambda: newcomers(cluster) == ["n4", "n5"], 5_000, "both wait")
    change(cluster, "add", "n4")
    change(cluster, "add", "n5")
    assert cluster.broker(leader).node.membership.members == ["n1", "n2", "n3", "n4", "n5"]


def test_dead_member_does_not_block_its_replacement() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    _, dead, _ = leader_and_followers(cluster)
    cluster.kill(dead)
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.run_until(lambda: newcomers(cluster) == ["n4"], 5_000, "n4 waits")
    cluster.run(READY_MS)
    change(cluster, "add", "n4")
    change(cluster, "remove", dead)
    cluster.run_until(lambda: "n4" in voters(cluster) and dead not in voters(cluster), 3 * READY_MS, "n4 votes")


def test_power_loss_at_each_step_of_joining() -> None:
    for step in range(1, 16):  # After these steps, the node has its log
        cluster = SimCluster(step)
        cluster.start_all()
        cluster.elect()
        new = cluster.add_host("n4")
        cluster.start("n4")
        cluster.run_until(lambda cluster=cluster: newcomers(cluster) == ["n4"], 5_000, "n4 waits")  # type: ignore[misc]
        new.disk.stop_at(new.disk.steps + step)
        change(cluster, "add", "n4")
        cluster.run(500)
        new.disk.stop_at(None)
        if not new.is_up:
            cluster.start("n4")
        cluster.run_until(lambda new=new: len(new.reachable) == 3 and new.broker is not None, 5_000, f"step {step}")  # type: ignore[misc]


def test_wrong_clock_has_no_effect_when_node_is_added() -> None:
    """The first membership entry with addresses includes every member's address."""
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.run_until(lambda: newcomers(cluster) == ["n4"], 5_000, "n4 waits")
    leader = elect_among(cluster)
    cluster.hosts[leader].clock.jump_wall_ms(3_600_000)
    script_client, broker = ScriptClient(cluster, leader), cluster.broker(leader)
    broker.leadership.membership.add("n4", lambda _answer: None)
    cluster.run_until(lambda: "n4" in broker.node.membership.members, 1_000, "the log says so")
    script_client.submit(1)
    assert cluster.log_time_ms() < cluster.true_wall_ms + 1_000
    cluster.run(1_000)
    assert "n4" not in broker.node.clock_offsets_ms, "only voters count"


def test_mistyped_name_error_lists_waiting_nodes() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    cluster.add_host("n4")
    cluster.start("n4")
    cluster.run_until(lambda: newcomers(cluster) == ["n4"], 5_000, "n4 waits")
    with pytest.raises(InvalidRequest, match=r"cannot add m4: .*\(waiting to be added: n4\)"):
        change(cluster, "add", "m4")


def test_node_with_duplicate_address_is_not_added() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    host, other = cluster.add_host("n4", "n1", "n3", "n4"), cluster.hosts["n2"].config.peer_entry
    host.configure(PeerEntry("n4", host.config.peer_entry.peer, other.client))
    cluster.start("n4")
    cluster.run(2_000)
    with pytest.raises(InvalidRequest, match=rf"cannot add n4: .*{other.client} .* n2\. .*cluster\.peers"):
        change(cluster, "add", "n4")


@pytest.mark.parametrize("is_founder", [False, True])
def test_removed_node_moves_its_files_and_can_be_added_again(is_founder: bool) -> None:
    """The node reuses its old directory, but never rejoins automatically."""
    cluster = SimCluster(1)
    cluster.start_all()
    cluster.elect()
    cluster.add_host("n4", "n1", "n2", "n3")
    cluster.start("n4")
    cluster.run_until(lambda: "n4" in cluster.broker(cluster.elect()).node.membership.members, 5_000, "n4 has joined")
    leader = cluster.elect()
    gone = min({"n1", "n2"} - {leader}) if is_founder else "n4"
    cluster.kill(gone)
    change(cluster, "remove", gone)
    cluster.run_until(lambda: gone not in cluster.broker(leader).node.membership.members, 3 * READY_MS, "it is gone")
    cluster.run(1_000)
    cluster.start(gone)
    host = cluster.hosts[gone]
    cluster.run(1_000)
    assert host.peers is not None
    assert host.identity is not None
    assert describe_removed_node(gone) in host.peers.refusals
    cluster_id = host.identity.cluster_id
    cluster.kill(gone)
    rebuild.begin(host.disk, SeededRandom(2), gone, cluster_id)
    host.store = MemoryStore(host.disk.step)
    cluster.start(gone)
    cluster.run_until(lambda: newcomers(cluster) == [gone], 5_000, "it waits")
    cluster.run(2_000)
    assert newcomers(cluster) == [gone]
    change(cluster, "add", gone)
    ScriptClient(cluster, elect_among(cluster)).submit(1)
    cluster.run_until(lambda: len(voters(cluster)) == 3, 3 * READY_MS, "three vote")
    assert_replicas_equal(cluster)


def test_member_with_empty_disk_is_added_under_old_name() -> None:
    """An operator must add the node, because its disk may merely be unmounted."""
    cluster = SimCluster(1)
    cluster.start_all()
    leader, lost, _ = leader_and_followers(cluster)
    ScriptClient(cluster, leader).submit(1)
    host = cluster.hosts[lost]
    cluster.kill(lost)
    host.disk = SimDisk()
    host.store = MemoryStore(host.disk.step)
    cluster.run(100)
    with pytest.raises(Backpressure):  # Success would leave the node waiting forever.
        ScriptClient(cluster, leader).call(m.ChangeCluster, "add", {"node": lost})
    cluster.start(lost)
    cluster.run(2_000)
    assert ScriptClient(cluster, leader).call(m.ChangeCluster, "plan", {"add": [lost]}).answer["replaced"] == [lost]
    assert host.broker is None
    change(cluster, "add", lost)
    cluster.run_until(lambda: host.broker is not None and len(voters(cluster)) == 3, 5_000, "it votes again")
    assert ScriptClient(cluster, leader).call(m.ChangeCluster, "plan", {"add": [lost]}).answer["replaced"] == []
    assert_replicas_equal(cluster)


@pytest.mark.parametrize("old", ["cluster.peers", "raft/members"])
def test_old_membership_list_restores_no_member(old: str) -> None:
    """The log takes precedence: a removed node stays removed, and a promoted node remains a voter."""
    cluster = SimCluster(1)
    cluster.start_all()
    leader, gone, _ = leader_and_followers(cluster)
    add(cluster, "n4")
    cluster.run(1_000)
    disk = cluster.hosts["n4"].disk
    before = disk.open(PATH).read(0, limits.MIB)
    change(cluster, "remove", gone)
    cluster.run_until(
        lambda: "n4" in voters(cluster) and gone not in voters(cluster), 3 * READY_MS, "n4 took its place"
    )
    cluster.run(1_000)  # Wait for the change to commit
    expected_records = dict(cluster.broker(leader).node.membership.records)
    for name in cluster.hosts:
        cluster.kill(name)
    if old == "raft/members":
        file = disk.open(PATH)
        file.truncate(0)
        file.append(before)
        file.sync()
    for name in cluster.hosts:  # All their files list the removed node
        cluster.start(name)
    cluster.run(3_000)
    assert voters(cluster) == tuple(sorted(expected_records))
    assert cluster.broker("n4").node.membership.records == expected_records
    assert gone not in cluster.hosts["n4"].reachable


def test_acknowledged_removal_survives_loss_of_leader() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    leader, removed, _ = leader_and_followers(cluster)
    add(cluster, "n4")
    cluster.run(1_000)
    node, committed = cluster.broker(leader).node, []

    def record_commit(_result: object) -> None:
        membership = node.membership
        is_leaving = membership.records[removed].state is MemberState.LEAVING
        committed.append(is_leaving and membership.list_index <= node.commit_queue.commit_index)

    cluster.broker(leader).leadership.membership.remove(removed, record_commit)
    cluster.run_until(lambda: bool(committed), 1_000, "the removal is acknowledged")
    assert committed == [True]
    cluster.kill(leader)
    cluster.start(leader)
    cluster.run_until(lambda: bool(voters(cluster)) and removed not in voters(cluster), READY_MS + 8_000, "it is gone")


def test_cancelled_removal_is_acknowledged_after_its_commit() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    leader, removed, _ = leader_and_followers(cluster)
    add(cluster, "n4")
    cluster.run(1_000)
    node, manager, committed = cluster.broker(leader).node, cluster.broker(leader).leadership.membership, []

    def record_commit(_result: object) -> None:
        membership = node.membership
        is_leaving = membership.records[removed].state is MemberState.LEAVING
        committed.append(not is_leaving and membership.list_index <= node.commit_queue.commit_index)

    cluster.kill("n4")  # The removal waits for this replacement.
    manager.remove(removed, lambda _answer: None)
    cluster.run(200)
    assert node.membership.records[removed].state is MemberState.LEAVING
    manager.add(removed, record_commit)
    cluster.run_until(lambda: bool(committed), 1_000, "the cancellation is acknowledged")
    assert committed == [True]
