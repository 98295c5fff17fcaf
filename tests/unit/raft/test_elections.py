"""Tests for election hazards (H5, H11, H16), with scripted voters."""

from __future__ import annotations

import pytest

from tests.unit.raft.scripted_peers import ScriptedPeers, ack, append
from tq.errors import NotLeader
from tq.raft.elections import ElectionState
from tq.raft.messages import PreVote, PreVoteReply, RequestVote, Stale, TimeoutNow, Vote
from tq.raft.pysyncobj_adapter import Role
from tq.sim.random import SeededRandom


@pytest.fixture
def desk() -> ScriptedPeers:
    return ScriptedPeers()


def silent(desk: ScriptedPeers) -> ScriptedPeers:
    """Return a node that has not heard from a leader for a while."""
    desk.now_s += 0.599
    return desk


# ---- as a candidate -------------------------------------------------------------------------------------


def test_prevote_precedes_term_increment(desk):
    """H16: an isolated node does not increment its term."""
    for _ in range(5):
        assert desk.start_prevote().term == 0
    assert (desk.journal.term, desk.node.elections.started_count) == (0, 0)
    assert desk.node.role is Role.FOLLOWER


def test_election_timeout_is_bounded_and_reset_by_leader(desk):
    due = desk.node.next_deadline_s
    assert 10.6 <= due <= 11.2
    desk.now_s = due - 0.001
    desk.tick()
    assert desk.sent() == []
    desk.receive("n2", append(1, 1, 0))
    desk.sent()
    assert 0.6 <= desk.node.next_deadline_s - desk.now_s <= 1.2
    desk.now_s = desk.node.next_deadline_s
    desk.tick()
    assert [peer for peer, _ in desk.sent_of_type(PreVote)] == ["n2", "n3"]
    assert len({ScriptedPeers(seed=seed).node.next_deadline_s for seed in range(9)}) > 5


def test_nodes_get_different_election_timeouts(desk):
    assert len({ScriptedPeers(seed=seed).node.next_deadline_s for seed in range(20)}) > 15


@pytest.mark.parametrize("size", [3, 5, 7])
def test_prevote_majority_starts_election(size):
    desk = ScriptedPeers(size=size)
    question = desk.start_prevote()
    for peer in desk.peers[: size // 2 - 1]:
        desk.receive(peer, *[PreVoteReply(0, question.round, True)] * 3)
    desk.receive(desk.peers[-1], PreVoteReply(0, question.round, False))
    assert desk.syncobj_role == Role.FOLLOWER
    desk.receive(desk.peers[-2], PreVoteReply(0, question.round, True))
    assert (desk.syncobj_role, desk.journal.term, desk.journal.vote) == (Role.CANDIDATE, 1, "n1")


def test_prevotes_of_an_earlier_round_do_not_count(desk):
    question = desk.start_prevote()
    desk.start_prevote()
    desk.receive("n2", PreVoteReply(0, question.round, True))
    assert desk.syncobj_role == Role.FOLLOWER


def test_prevote_from_lower_term_counts(desk):
    """Otherwise the node with the highest term could never win."""
    desk.receive("n2", Stale(7))
    question = desk.start_prevote()
    assert question.term == 7
    desk.receive("n2", PreVoteReply(2, question.round, True))
    assert (desk.syncobj_role, desk.journal.term) == (Role.CANDIDATE, 8)


def test_vote_requests_wait_for_own_vote_sync(desk):
    """H5: a node that forgot its own vote could vote again, and the term could have two leaders."""
    question = desk.start_prevote()
    desk.receive("n2", PreVoteReply(0, question.round, True))
    job = desk.journal.begin_sync()
    desk.tick()
    assert desk.sent() == []
    desk.receive("n2", Vote(1))
    assert desk.syncobj_role == Role.CANDIDATE
    job.run()
    desk.journal.end_sync(job, None)
    desk.node.on_synced()
    assert desk.sent() == [(peer, RequestVote(1, 1, 0, False)) for peer in desk.peers]


def test_vote_requests_are_dropped_after_term_change(desk):
    question = desk.start_prevote()
    desk.receive("n2", PreVoteReply(0, question.round, True))
    desk.receive("n3", append(1, 1, 0))
    desk.receive("n3", Stale(5))
    desk.sync()
    assert desk.sent_of_type(RequestVote) == []


@pytest.mark.parametrize("size", [5, 7])
def test_duplicate_votes_count_once(size):
    """H11: duplicate votes and votes from non-members do not count."""
    desk = ScriptedPeers(size=size)
    term = desk.campaign().term
    desk.receive("n2", *[Vote(term)] * 9)
    desk.receive("n99", *[Vote(term)] * 9)
    desk.receive("n1", *[Vote(term)] * 9)
    assert desk.syncobj_role == Role.CANDIDATE
    for peer in desk.peers[1 : size // 2]:
        desk.receive(peer, Vote(term))
    assert desk.syncobj_role == Role.LEADER


def test_vote_from_earlier_term_is_ignored():
    desk = ScriptedPeers(size=5)
    first = desk.campaign().term
    desk.receive("n2", Vote(first))
    second = desk.campaign().term
    assert second == first + 1
    desk.receive("n3", Vote(first))
    desk.receive("n4", Vote(second))
    assert desk.syncobj_role == Role.CANDIDATE
    desk.receive("n3", Vote(second))
    assert desk.syncobj_role == Role.LEADER


def test_leader_ignores_late_votes(desk):
    question = desk.start_prevote()
    desk.receive("n2", PreVoteReply(0, question.round, True))
    desk.sync()
    desk.receive("n2", Vote(1))
    last_index = desk.journal.last_index
    desk.receive("n3", PreVoteReply(0, question.round, True), PreVoteReply(1, question.round, True), Vote(1))
    for _ in range(30):
        desk.wait(0.1)
        desk.receive("n3", ack(1, 1))
    assert (desk.syncobj_role, desk.node.term, desk.journal.last_index) == (Role.LEADER, 1, last_index)


def test_candidate_follows_elected_leader(desk):
    term = desk.campaign().term
    desk.receive("n3", append(term, 1, 0))
    assert (desk.syncobj_role, desk.node.leader_id) == (Role.FOLLOWER, "n3")
    desk.receive("n2", Vote(term))
    assert desk.syncobj_role == Role.FOLLOWER


def test_split_vote_retries_with_prevote(desk):
    assert desk.campaign().term == 1
    assert desk.start_prevote().term == 1
    assert desk.journal.term == 1


# ---- as a voter -----------------------------------------------------------------------------------------


def test_vote_is_sent_after_sync(desk):
    silent(desk).receive("n2", RequestVote(3, 1, 0, False))
    assert (desk.journal.vote, desk.sent()) == ("n2", [])
    desk.sync()
    assert desk.sent() == [("n2", Vote(3))]


def test_vote_is_dropped_after_term_change(desk):
    silent(desk).receive("n2", RequestVote(3, 1, 0, False))
    desk.receive("n3", Stale(4))
    desk.sync()
    assert desk.sent_of_type(Vote) == []


def test_node_votes_once_per_term_across_restarts(desk):
    """H5: unmodified PySyncObj forgets an unsynced vote."""
    silent(desk).receive("n2", RequestVote(3, 1, 0, False))
    desk.sync()
    desk.sent()
    desk.receive("n3", RequestVote(3, 1, 0, False))
    desk.sync()
    assert desk.sent() == []
    desk.disk.crash()
    again = silent(ScriptedPeers(disk=desk.disk))
    again.receive("n3", RequestVote(3, 1, 0, False))
    again.sync()
    assert (again.journal.vote, again.sent()) == ("n2", [])


@pytest.mark.parametrize(("last_index", "last_term", "granted"), [
    (9, 1, False), (3, 2, False), (4, 2, True), (2, 3, True),
])  # fmt: skip
def test_vote_requires_up_to_date_log(desk, last_index, last_term, granted):
    desk.replicate(1, 1, 2, term=2)
    desk.sync()
    desk.sent()
    desk.now_s += 0.7
    desk.receive("n3", PreVote(2, 1, last_index, last_term))
    assert desk.only_sent(PreVoteReply).granted is granted
    desk.receive("n3", RequestVote(5, last_index, last_term, False))
    desk.sync()
    assert desk.sent_of_type(Vote) == ([("n3", Vote(5))] if granted else [])
    assert desk.journal.term == 5


def test_prevote_changes_neither_term_nor_vote(desk):
    silent(desk).receive("n2", PreVote(7, 1, 9, 9))
    assert desk.only_sent(PreVoteReply).granted
    assert (desk.journal.term, desk.journal.vote) == (0, None)


def test_stale_prevote_gets_current_term(desk):
    desk.receive("n2", Stale(7))
    desk.receive("n3", PreVote(6, 1, 9, 9))
    assert desk.only_sent(Stale) == Stale(7)


def test_follower_with_live_leader_rejects_elections(desk):
    """H16: stickiness."""
    desk.replicate(1)
    desk.sync()
    desk.sent()
    desk.now_s += 0.5
    desk.receive("n3", PreVote(9, 1, 50, 9))
    assert not desk.only_sent(PreVoteReply).granted
    desk.receive("n3", RequestVote(9, 50, 9, False))
    desk.sync()
    assert (desk.sent(), desk.node.term, desk.node.leader_id) == ([], 1, "n2")
    desk.now_s += 0.11
    desk.receive("n3", PreVote(9, 1, 50, 9))
    assert desk.only_sent(PreVoteReply).granted
    desk.receive("n3", RequestVote(9, 50, 9, False))
    assert desk.node.term == 9


def test_leader_rejects_elections(desk):
    term = desk.become_leader()
    desk.receive("n3", PreVote(9, 1, 50, 9))
    assert not desk.only_sent(PreVoteReply).granted
    desk.receive("n3", RequestVote(10, 50, 9, False))
    assert (desk.syncobj_role, desk.node.term) == (Role.LEADER, term)


def test_leadership_transfer_bypasses_stickiness(desk):
    desk.replicate(1)
    desk.sync()
    desk.sent()
    desk.receive("n3", RequestVote(2, 2, 1, True))
    desk.sync()
    assert desk.sent() == [("n3", Vote(2))]


def test_only_leader_can_trigger_immediate_election(desk):
    desk.replicate(1)
    desk.sync()
    desk.receive("n3", TimeoutNow(1))
    assert desk.syncobj_role == Role.FOLLOWER
    desk.receive("n2", TimeoutNow(1))
    assert (desk.syncobj_role, desk.node.term) == (Role.CANDIDATE, 2)
    desk.sync()
    assert desk.sent_of_type(RequestVote) == [(peer, RequestVote(2, 2, 1, True)) for peer in desk.peers]


# ---- fast failover ---------------------------------------------------------------------------------------


def following(size: int = 3, leader: str = "n2") -> ScriptedPeers:
    desk = ScriptedPeers(size=size)
    desk.replicate(1, leader=leader)
    desk.sync()
    desk.sent()
    return desk


def asks_in_ms(desk: ScriptedPeers) -> int:
    return round((desk.node.next_deadline_s - desk.now_s) * 1000)


@pytest.mark.parametrize(("size", "leader", "in_ms"), [(3, "n2", 30), (3, "n3", 30), (7, "n7", 30)])
def test_first_survivor_campaigns_after_leader_exit(size, leader, in_ms):
    desk = following(size, leader)
    desk.node.on_peer_exit(leader)
    assert (asks_in_ms(desk), desk.node.leader_id) == (in_ms, None)
    desk.wait(in_ms / 1000)
    assert [peer for peer, _ in desk.sent_of_type(PreVote)] == desk.peers


def test_survivors_campaign_in_separate_slots():
    slots = []
    for place in range(4):
        elections = ElectionState(5, SeededRandom(1), (600, 1_200), 10.0)
        elections.on_leader_exit(place, 4, 10.0)
        slots.append([])
        while elections.deadline_s < 10.6:
            slots[-1].append(round((elections.deadline_s - 10.0) * 1000))
            elections.start_prevote("n1", elections.deadline_s)
    assert slots == [[30, 330], [105, 405], [180, 480], [255, 555]]


def test_random_timeout_resumes_after_fast_election():
    desk = following()
    desk.node.on_peer_exit("n2")
    begun_s = desk.now_s
    while desk.now_s < begun_s + 0.6:
        desk.now_s = desk.node.next_deadline_s
        desk.tick()
    assert desk.node.next_deadline_s - desk.now_s >= 0.6
    desk.node.on_peer_exit("n2")  # it is told with each try to reach it
    assert desk.node.next_deadline_s - desk.now_s >= 0.6
    assert desk.node.elections.started_count == 0


def test_leader_exit_ends_stickiness():
    desk = following()
    desk.receive("n3", PreVote(1, 1, 50, 1))
    assert not desk.only_sent(PreVoteReply).granted
    desk.node.on_peer_exit("n2")
    desk.receive("n3", PreVote(1, 2, 50, 1))
    assert desk.only_sent(PreVoteReply).granted
    desk.receive("n3", RequestVote(2, 50, 1, False))
    desk.sync()
    assert desk.sent() == [("n3", Vote(2))]


def test_granting_prevote_skips_own_slot():
    desk = following()
    desk.node.on_peer_exit("n2")
    desk.receive("n3", PreVote(1, 1, 50, 1))
    assert asks_in_ms(desk) == 150
    desk.receive("n3", RequestVote(2, 50, 1, False))
    assert asks_in_ms(desk) >= 600


def test_leader_message_cancels_fast_election():
    desk = following()
    desk.node.on_peer_exit("n2")
    desk.receive("n2", append(1, 2, 1))
    assert (asks_in_ms(desk) >= 600, desk.node.leader_id) == (True, "n2")
    desk.sent()
    desk.receive("n3", PreVote(1, 1, 50, 1))
    assert not desk.only_sent(PreVoteReply).granted
    desk.node.on_peer_exit("n2")
    assert asks_in_ms(desk) == 30, "it may end once more"


def test_follower_exit_is_ignored():
    desk = following()
    due_s = desk.node.next_deadline_s
    desk.node.on_peer_exit("n3")
    assert (desk.node.next_deadline_s, desk.node.leader_id) == (due_s, "n2")
    desk.receive("n3", PreVote(1, 1, 50, 1))
    assert not desk.only_sent(PreVoteReply).granted


def test_leader_ignores_peer_exit():
    desk = ScriptedPeers()
    term = desk.become_leader()
    for peer in desk.peers:
        desk.node.on_peer_exit(peer)
    assert (desk.syncobj_role, desk.node.term) == (Role.LEADER, term)


# ---- check-quorum ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [3, 5, 7])
def test_leader_without_quorum_steps_down(size):
    """H9: unmodified PySyncObj serves stale reads for 30 s."""
    desk = ScriptedPeers(size=size)
    term = desk.become_leader()
    desk.node.propose(b"x")
    heard = desk.peers[: size // 2 - 1]
    for _ in range(15):
        for peer in heard:
            desk.receive(peer, ack(term, 1))
        desk.wait(0.1)
    assert (desk.syncobj_role, desk.node.role, desk.node.term) == (Role.FOLLOWER, Role.FOLLOWER, term)
    with pytest.raises(NotLeader):
        desk.node.propose(b"y")


@pytest.mark.parametrize("size", [3, 5, 7])
def test_leader_with_quorum_stays(size):
    desk = ScriptedPeers(size=size)
    term = desk.become_leader()
    for _ in range(50):
        for peer in desk.peers[: size // 2]:
            desk.receive(peer, ack(term, 1))
        desk.wait(0.1)
    assert (desk.syncobj_role, desk.node.term) == (Role.LEADER, term)


def test_stale_and_non_member_replies_are_no_quorum(desk):
    term = desk.become_leader()
    for _ in range(15):
        desk.receive("n2", ack(term - 1, 1))
        desk.receive("n9", ack(term, 1))
        desk.wait(0.1)
    assert desk.syncobj_role == Role.FOLLOWER
