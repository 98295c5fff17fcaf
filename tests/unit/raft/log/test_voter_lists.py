"""Tests for membership changes: effective on append, durable, reverted by truncation, one at a time."""

import pytest

from tests.simulation.cluster.group import SimGroup
from tests.unit.raft.rig import open_test_journal
from tests.unit.raft.scripted_peers import ScriptedPeers, ack, append
from tq.errors import Backpressure, DataDamaged, InternalError, InvalidRequest, NotLeader
from tq.raft.log import voter_lists
from tq.raft.log.voter_lists import PATH, MembershipHistory, MembershipList
from tq.raft.messages import Append, PreVote, PreVoteReply, Removed, Stale
from tq.raft.pysyncobj_adapter import Role
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom

FIVE = ["n1", "n2", "n3", "n4", "n5"]


def entry_of(*ids: str) -> bytes:
    return voter_lists.encode(ids)


# ---- the list and its file ----------------------------------------------------------------------------------


def test_membership_list_round_trips():
    assert voter_lists.decode(voter_lists.encode({"b", "a"}), 7) == MembershipList(7, ("a", "b"))
    assert voter_lists.is_membership_entry(voter_lists.encode(["a"]))
    assert not voter_lists.is_membership_entry(b"\x01")
    for wrong in (b"\x01\xff", b"\x01\xff\x01", b"\x01\xff\x81\x01", b"\x01\xff\x81\x60"):
        with pytest.raises(ValueError):
            voter_lists.decode(wrong, 7)


def test_truncation_restores_previous_list():
    history = MembershipHistory(SimDisk(), MembershipList(3, ("a",)), [])
    history.on_append(7, entry_of("a", "b"))
    history.on_append(9, entry_of("a", "b", "c"))
    assert history.current == MembershipList(9, ("a", "b", "c"))
    assert history.at(8) == MembershipList(7, ("a", "b"))
    assert history.at(2) is None
    history.truncate_from(9)
    assert history.current == MembershipList(7, ("a", "b"))
    history.truncate_from(5)
    assert history.current == MembershipList(3, ("a",))
    with pytest.raises(InternalError, match="invalid membership list"):
        history.on_append(10, b"\x01\xffnonsense")


def test_compacted_list_is_saved_to_file():
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=300)
    journal.set_term(1, "n1")
    for index in range(2, 40):
        journal.append(entry_of("a", f"b{index}") if index in (3, 30) else b"\x01" + b"x" * 40, index, 1)
        journal.sync()
    journal.set_commit(39)
    journal.compact(20)
    journal.sync()
    assert journal.base_index > 3
    disk.power_loss(SeededRandom(1))
    again = open_test_journal(disk, floor=20, segment_bytes=300)
    assert again.membership.at(20) == MembershipList(3, ("a", "b3"))
    assert again.membership.current == MembershipList(30, ("a", "b30"))


def test_catching_up_member_keeps_list_that_includes_it():
    """The member learns the list first, and then receives an older log or snapshot."""
    disk = SimDisk()
    open_test_journal(disk)
    now = MembershipList(100, ("a", "c"))
    MembershipHistory(disk, None, []).store(now)
    history = MembershipHistory(disk, voter_lists.load(disk), [])
    history.on_append(20, entry_of("a", "b"))
    history.persist_up_to(50)
    assert history.current == now
    history.store(MembershipList(60, ("a", "b")))
    assert history.current == voter_lists.load(disk) == now
    history.store(MembershipList(120, ("a", "d")))
    assert history.current == voter_lists.load(disk) == MembershipList(120, ("a", "d"))


def test_list_file_is_durable_before_compaction():
    for step in range(1, 60):
        disk = SimDisk()
        journal = open_test_journal(disk, segment_bytes=300)
        journal.set_term(1, "n1")
        for index in range(2, 30):
            journal.append(entry_of("a", "b") if index == 3 else b"\x01" + b"x" * 40, index, 1)
            journal.sync()
        disk.stop_at(disk.steps + step)
        try:
            journal.compact(25)
            journal.sync()
            done = True
        except PowerLoss:
            done = False
        disk.stop_at(None)
        disk.power_loss(SeededRandom(step))
        assert open_test_journal(disk, floor=25, segment_bytes=300).membership.current == MembershipList(3, ("a", "b"))
        if done:
            return
    pytest.fail("it never came to its end")


def test_corrupt_list_file_is_fatal():
    disk = SimDisk()
    open_test_journal(disk)
    MembershipHistory(disk, None, []).store(MembershipList(3, ("a", "b")))
    disk.flip_bit(PATH, 6)
    with pytest.raises(DataDamaged, match=r"raft/members.*membership list is invalid"):
        open_test_journal(disk, floor=1)


# ---- a leader -------------------------------------------------------------------------------------------


@pytest.fixture
def harness() -> ScriptedPeers:
    return ScriptedPeers()


def change(harness: ScriptedPeers, *voters: str) -> int:
    _, index = harness.node.change_voters(list(voters))
    harness.tick()
    return index


def test_change_takes_effect_on_append(harness):
    """Four voters immediately need a quorum of three."""
    term = harness.become_leader()
    index = change(harness, "n1", "n2", "n3", "n4")
    assert harness.node.membership.voters == ("n1", "n2", "n3", "n4")
    assert harness.journal.read_payload(index) == entry_of("n1", "n2", "n3", "n4")
    assert [peer for peer, message in harness.sent_of_type(Append) if message.entries] == ["n2", "n3", "n4"]
    harness.sync()
    harness.receive("n2", ack(term, index))
    harness.tick()
    assert harness.node.commit_queue.commit_index == index - 1
    harness.receive("n4", ack(term, index))
    harness.tick()
    assert harness.node.commit_queue.commit_index == index


def test_nothing_pickled_reaches_the_log(harness):
    harness.become_leader()
    change(harness, "n1", "n2", "n3", "n4")
    change_index = harness.journal.last_index
    harness.propose(b"x")
    assert [harness.journal.read_payload(index)[:1] for index in range(2, change_index + 2)] == [b"\x01"] * change_index


def test_a_second_change_waits_for_the_first(harness):
    """Unmodified PySyncObj lets several membership changes overlap."""
    term = harness.become_leader()
    harness.node.change_voters(["n1", "n2", "n3", "n4"])
    with pytest.raises(Backpressure, match="not committed yet"):
        harness.node.change_voters(["n1", "n2"])
    harness.tick()
    with pytest.raises(Backpressure):
        harness.node.change_voters(["n1", "n2", "n3"])
    harness.sync()
    for peer in ("n2", "n3"):
        harness.receive(peer, ack(term, harness.journal.last_index))
    harness.tick()
    harness.node.change_voters(["n1", "n2", "n3"])


def test_no_change_before_the_leader_has_committed_an_entry_of_its_term(harness):
    harness.win_election()
    with pytest.raises(NotLeader):
        harness.node.change_voters(["n1", "n2", "n3", "n4"])


@pytest.mark.parametrize(
    ("voters", "reason"),
    [
        (["n1", "n2", "n3"], "exactly one voter"),
        (["n1"], "exactly one voter"),
        ([], "exactly one voter"),
        (["n1", "n2", "n3", "n4", "n5"], "exactly one voter"),
        (["n1", "n2", "n4"], "exactly one voter"),
        (["n1", "n2", "n3", ""], "exactly one voter"),
        (["n2", "n3"], "n1 is the leader"),
    ],
)
def test_multi_step_change_is_rejected(harness, voters, reason):
    """The leader cannot remove itself, because SyncObj silently ignores that (line 1405)."""
    harness.become_leader()
    with pytest.raises(InvalidRequest, match=reason):
        harness.node.change_voters(voters)


def test_a_group_has_at_most_seven_voters():
    harness = ScriptedPeers(size=7)
    harness.become_leader()
    with pytest.raises(InvalidRequest, match="at most 7"):
        harness.node.change_voters([f"n{number}" for number in range(1, 9)])


def test_proposal_cannot_forge_membership_entry(harness):
    harness.become_leader()
    with pytest.raises(InvalidRequest, match="0xFF"):
        harness.node.propose(b"\xff\x81\x61a")


def test_removed_member_is_notified_after_commit():
    harness = ScriptedPeers(size=5)
    term = harness.become_leader()
    index = change(harness, "n1", "n2", "n3", "n4")
    harness.sync()
    harness.receive("n5", *[ack(term, index)] * 3)
    harness.receive("n2", ack(term, index))
    harness.tick()
    assert harness.node.commit_queue.commit_index == index - 1
    assert [peer for peer, _ in harness.sent_of_type(Removed)] == []
    harness.receive("n3", ack(term, index))
    harness.tick()
    assert harness.node.commit_queue.commit_index == index
    assert harness.sent_of_type(Removed) == [("n5", Removed(term, index))]
    harness.propose(b"x")
    assert "n5" not in {peer for peer, _ in harness.sent()}


def test_single_node_cluster_grows_and_shrinks():
    harness = ScriptedPeers(size=1)
    harness.tick()
    harness.sync()
    harness.tick()
    index = change(harness, "n1", "n2")
    assert not harness.node.can_tick, "the list is sent before it is synced"
    assert harness.sent() == []
    harness.sync()
    harness.tick()
    assert harness.node.commit_queue.commit_index == index - 1
    assert [peer for peer, message in harness.sent_of_type(Append) if message.entries] == ["n2"]
    harness.receive("n2", ack(harness.node.term, index))
    harness.tick()
    assert harness.node.commit_queue.commit_index == index
    ticket = harness.node.start_read()
    index = change(harness, "n1")
    assert [end.ticket for end in harness.node.reads.take()] == [ticket]
    assert harness.node.commit_queue.commit_index == index - 1
    assert not harness.node.can_tick
    harness.sync()
    harness.tick()
    assert harness.node.commit_queue.commit_index == index


# ---- a follower -----------------------------------------------------------------------------------------


def test_follower_adopts_list_on_append_and_reverts_on_truncation(harness):
    """Truncating the tail reverts the change."""
    harness.receive("n2", append(1, 1, 0, ((1, b"\x01a"), (1, entry_of(*FIVE)))))
    assert harness.node.membership.voters == tuple(FIVE)
    assert harness.node.leader_id == "n2"
    harness.sync()
    harness.receive("n3", append(2, 2, 1, ((2, b"\x01b"),)))
    assert harness.node.membership.voters == ("n1", "n2", "n3")
    assert harness.node._syncobj.peers == ["n2", "n3"]


def test_candidate_uses_majority_of_latest_list(harness):
    harness.receive("n2", append(1, 1, 0, ((1, entry_of(*FIVE)),)))
    harness.sync()
    harness.sent()
    harness.wait(1.3)
    assert [peer for peer, _ in harness.sent_of_type(PreVote)] == FIVE[1:]


def test_prevotes_need_a_majority_of_the_latest_list(harness):
    harness.receive("n2", append(1, 1, 0, ((1, entry_of(*FIVE)),)))
    harness.sync()
    harness.wait(1.3)
    _, request = harness.sent_of_type(PreVote)[0]
    harness.receive("n2", PreVoteReply(request.term, request.round, True))
    assert harness.syncobj_role is Role.FOLLOWER
    harness.receive("n4", PreVoteReply(request.term, request.round, True))
    assert harness.syncobj_role is Role.CANDIDATE


def test_uncommitted_list_applies_after_restart(harness):
    """Unmodified PySyncObj adopts the list only when it is applied."""
    harness.receive("n2", append(1, 1, 0, ((1, entry_of(*FIVE)),)))
    harness.sync()
    harness.disk.crash()
    again = ScriptedPeers(disk=harness.disk)
    assert again.node.commit_queue.commit_index == 1
    assert again.node.membership.voters == tuple(FIVE)
    assert again.node._syncobj.peers == FIVE[1:]


def test_deposed_leader_drops_uncommitted_change(harness):
    term = harness.become_leader()
    change(harness, "n1", "n2", "n3", "n4")
    harness.sync()
    harness.receive("n3", append(term + 1, 2, term, ((term + 1, b"\x01"),)))
    assert (harness.node.membership.voters, harness.node._syncobj.peers) == (("n1", "n2", "n3"), ["n2", "n3"])


def joiner() -> ScriptedPeers:
    return ScriptedPeers(is_joiner=True)


def test_joiner_never_campaigns_until_promoted():
    harness = joiner()
    for _ in range(10):
        harness.wait(1.3)
    assert (harness.sent(), harness.node.membership.voters, harness.node.next_deadline_s) == ([], (), float("inf"))
    harness.receive("n2", append(1, 1, 0, ((1, b"\x01a"),)))
    assert harness.node.leader_id == "n2"
    harness.receive("n2", append(1, 2, 1, ((1, entry_of("n1", "n2", "n3")),)))
    harness.sync()
    harness.sent()
    harness.wait(1.3)
    assert [peer for peer, _ in harness.sent_of_type(PreVote)] == ["n2", "n3"]


def test_removed_member_does_not_campaign_until_readded(harness):
    harness.replicate(1)
    harness.sync()
    harness.receive("n2", Removed(1, 9))
    harness.sent()
    for _ in range(5):
        harness.wait(1.3)
    assert (harness.sent(), harness.node.membership.is_removed) == ([], True)
    harness.receive("n2", append(1, 2, 1, ((1, entry_of("n1", "n2", "n3", "n4")),)))
    harness.sync()
    harness.sent()
    assert not harness.node.membership.is_removed
    harness.wait(1.3)
    assert [peer for peer, _ in harness.sent_of_type(PreVote)] == ["n2", "n3", "n4"]


def test_stale_removal_notice_is_ignored(harness):
    harness.receive("n2", append(1, 1, 0, ((1, b"\x01a"), (1, entry_of("n1", "n2", "n3", "n4")))))
    harness.receive("n2", Removed(1, 2))
    assert not harness.node.membership.is_removed


def test_non_voter_does_not_campaign(harness):
    harness.receive("n2", append(1, 1, 0, ((1, entry_of("n2", "n3")),)))
    harness.sync()
    harness.sent()
    harness.wait(1.3)
    assert harness.sent() == []
    harness.receive("n2", Stale(5))
    harness.wait(1.3)
    assert (harness.syncobj_role, harness.sent()) == (Role.FOLLOWER, [])


# ---- a simulated cluster --------------------------------------------------------------------------------


def started(size: int = 3, **options: object) -> SimGroup:
    group = SimGroup(1, size, **options)  # type: ignore[arg-type]
    group.start_all()
    group.elect()
    return group


def change_in(group: SimGroup, voters: list[str]) -> None:
    leader = group.elect()
    _, index = group.change_voters(leader, voters)
    group.run_until(lambda: group.node(leader).commit_queue.commit_index >= index, 5_000, f"voters {voters}")


def test_cluster_grows_to_seven_and_shrinks_under_load():
    group = started(1)
    for number in range(2, 8):
        group.join(f"n{number}")
        change_in(group, [f"n{voter}" for voter in range(1, number + 1)])
        group.commit(b"%d" % number)
    leader = group.elect()
    voters = list(group.members)
    while len(voters) > 3:
        voters.remove(next(voter for voter in voters if voter != leader))
        change_in(group, voters)
        group.commit(b"%d less" % len(voters))
    group.finish()


@pytest.mark.parametrize("compact", [False, True], ids=["by log", "by snapshot"])
def test_joiner_catches_up_and_learns_voters(compact):
    group = started(segment_bytes=600)
    for number in range(50):
        group.commit(b"%d " % number + bytes(100))
    group.join("n4")
    change_in(group, ["n1", "n2", "n3", "n4"])
    group.commit(b"x")
    for name in ("n1", "n2", "n3"):
        group.checkpoint(name, compact=compact)
    group.join("n5")
    change_in(group, FIVE)
    group.finish()
    assert group.node("n5").membership.voters == tuple(FIVE)
    assert (group.installations > 0) == compact
    for name in FIVE:
        group.kill(name)
    group.start_all()
    group.run(10)
    assert {group.node(name).membership.voters for name in FIVE} == {tuple(FIVE)}
    group.finish()


def test_a_follower_that_has_compacted_its_log_can_lead_and_change_voters():
    """SyncObj iterates over committed entries before it accepts a change, so they must be available."""
    group = started(segment_bytes=600)
    for number in range(40):
        group.commit(b"%d " % number + bytes(100))
    for name in group.members:
        group.checkpoint(name, compact=True)
        assert group.node(name).journal.base_index > 20
    old = group.elect()
    group.kill(old)
    group.run_until(lambda: group.leader() not in (None, old), 5_000, "another leader")
    group.start(old)
    group.join("n4")
    change_in(group, ["n1", "n2", "n3", "n4"])
    group.finish()


def test_last_member_notifies_removed_peer():
    harness = ScriptedPeers()
    term = harness.become_leader()
    index = change(harness, "n1", "n2")
    harness.sync()
    harness.receive("n2", ack(term, index))
    harness.tick()
    harness.sent()
    index = change(harness, "n1")
    harness.sync()
    harness.tick()
    assert harness.node.membership.is_only_voter
    assert harness.sent() == [("n2", Removed(term, index))]
    harness.propose(b"x")
    assert harness.sent() == []


def test_removed_node_does_not_disrupt_cluster():
    """In unmodified PySyncObj, any node with a higher term deposes the leader."""
    group = started()
    leader = group.elect()
    gone = next(name for name in group.members if name != leader)
    group.members[gone].paused = True
    change_in(group, [name for name in group.members if name != gone])
    group.network.drop_all()  # and the result is lost
    group.members[gone].paused = False
    group.run(20_000)
    assert (group.leader(), len(group.leaders.by_term)) == (leader, 1)
    group.finish()


def test_leader_transfers_leadership_and_is_removed():
    group = started()
    old = group.elect()
    target = group.node(old).transfer_leadership()
    group.members[old].wake_ms = group.now_ms
    group.run_until(lambda: group.leader() == target, 2_000, "the next leader")
    change_in(group, [name for name in group.members if name != old])
    group.run(5_000)
    assert group.leader() == target
    assert old not in group.node(target).membership.voters
    group.finish()
