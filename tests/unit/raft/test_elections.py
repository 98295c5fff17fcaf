"""Tests for elections, with scripted voters: durable votes, vote counting, PreVote and leader stickiness."""

import pytest

from tests.unit.raft.scripted_peers import ScriptedPeers, ack, append
from tq.errors import NotLeader
from tq.raft.elections import ElectionState
from tq.raft.messages import PreVote, PreVoteReply, RequestVote, Stale, TimeoutNow, Vote
from tq.raft.pysyncobj_adapter import Role
from tq.sim.random import SeededRandom


@pytest.fixture
def harness() -> ScriptedPeers:
    return ScriptedPeers()


def silent(harness: ScriptedPeers) -> ScriptedPeers:
    """Return a node that has not heard from a leader for a while."""
    harness.now_s += 0.599
    return harness


# ---- as a candidate -------------------------------------------------------------------------------------


def test_prevote_precedes_term_increment(harness):
    """An isolated node does not increment its term."""
    for _ in range(5):
        assert harness.start_prevote().term == 0
    assert (harness.journal.term, harness.node.elections.started_count) == (0, 0)
    assert harness.node.role is Role.FOLLOWER


def test_election_timeout_is_bounded_and_reset_by_leader(harness):
    due = harness.node.next_deadline_s
    assert 10.6 <= due <= 11.2
    harness.now_s = due - 0.001
    harness.tick()
    assert harness.sent() == []
    harness.receive("n2", append(1, 1, 0))
    harness.sent()
    assert 0.6 <= harness.node.next_deadline_s - harness.now_s <= 1.2
    harness.now_s = harness.node.next_deadline_s
    harness.tick()
    assert [peer for peer, _ in harness.sent_of_type(PreVote)] == ["n2", "n3"]
    assert len({ScriptedPeers(seed=seed).node.next_deadline_s for seed in range(9)}) > 5


def test_nodes_get_different_election_timeouts(harness):
    assert len({ScriptedPeers(seed=seed).node.next_deadline_s for seed in range(20)}) > 15


@pytest.mark.parametrize("size", [3, 5, 7])
def test_prevote_majority_starts_election(size):
    harness = ScriptedPeers(size=size)
    question = harness.start_prevote()
    for peer in harness.peers[: size // 2 - 1]:
        harness.receive(peer, *[PreVoteReply(0, question.round, True)] * 3)
    harness.receive(harness.peers[-1], PreVoteReply(0, question.round, False))
    assert harness.syncobj_role == Role.FOLLOWER
    harness.receive(harness.peers[-2], PreVoteReply(0, question.round, True))
    assert (harness.syncobj_role, harness.journal.term, harness.journal.vote) == (Role.CANDIDATE, 1, "n1")


def test_prevotes_of_an_earlier_round_do_not_count(harness):
    question = harness.start_prevote()
    harness.start_prevote()
    harness.receive("n2", PreVoteReply(0, question.round, True))
    assert harness.syncobj_role == Role.FOLLOWER


def test_prevote_from_lower_term_counts(harness):
    """Otherwise the node with the highest term could never win."""
    harness.receive("n2", Stale(7))
    question = harness.start_prevote()
    assert question.term == 7
    harness.receive("n2", PreVoteReply(2, question.round, True))
    assert (harness.syncobj_role, harness.journal.term) == (Role.CANDIDATE, 8)


def test_vote_requests_wait_for_own_vote_sync(harness):
    """A node that forgot its own vote could vote again, and the term could have two leaders."""
    question = harness.start_prevote()
    harness.receive("n2", PreVoteReply(0, question.round, True))
    job = harness.journal.begin_sync()
    harness.tick()
    assert harness.sent() == []
    harness.receive("n2", Vote(1))
    assert harness.syncobj_role == Role.CANDIDATE
    job.run()
    harness.journal.end_sync(job, None)
    harness.node.on_synced()
    assert harness.sent() == [(peer, RequestVote(1, 1, 0, False)) for peer in harness.peers]


def test_vote_requests_are_dropped_after_term_change(harness):
    question = harness.start_prevote()
    harness.receive("n2", PreVoteReply(0, question.round, True))
    harness.receive("n3", append(1, 1, 0))
    harness.receive("n3", Stale(5))
    harness.sync()
    assert harness.sent_of_type(RequestVote) == []


@pytest.mark.parametrize("size", [5, 7])
def test_duplicate_votes_count_once(size):
    """Duplicate votes and votes from non-members do not count."""
    harness = ScriptedPeers(size=size)
    term = harness.campaign().term
    harness.receive("n2", *[Vote(term)] * 9)
    harness.receive("n99", *[Vote(term)] * 9)
    harness.receive("n1", *[Vote(term)] * 9)
    assert harness.syncobj_role == Role.CANDIDATE
    for peer in harness.peers[1 : size // 2]:
        harness.receive(peer, Vote(term))
    assert harness.syncobj_role == Role.LEADER


def test_vote_from_earlier_term_is_ignored():
    harness = ScriptedPeers(size=5)
    first = harness.campaign().term
    harness.receive("n2", Vote(first))
    second = harness.campaign().term
    assert second == first + 1
    harness.receive("n3", Vote(first))
    harness.receive("n4", Vote(second))
    assert harness.syncobj_role == Role.CANDIDATE
    harness.receive("n3", Vote(second))
    assert harness.syncobj_role == Role.LEADER


def test_leader_ignores_late_votes(harness):
    question = harness.start_prevote()
    harness.receive("n2", PreVoteReply(0, question.round, True))
    harness.sync()
    harness.receive("n2", Vote(1))
    last_index = harness.journal.last_index
    harness.receive("n3", PreVoteReply(0, question.round, True), PreVoteReply(1, question.round, True), Vote(1))
    for _ in range(30):
        harness.wait(0.1)
        harness.receive("n3", ack(1, 1))
    assert (harness.syncobj_role, harness.node.term, harness.journal.last_index) == (Role.LEADER, 1, last_index)


def test_candidate_follows_elected_leader(harness):
    term = harness.campaign().term
    harness.receive("n3", append(term, 1, 0))
    assert (harness.syncobj_role, harness.node.leader_id) == (Role.FOLLOWER, "n3")
    harness.receive("n2", Vote(term))
    assert harness.syncobj_role == Role.FOLLOWER


def test_split_vote_retries_with_prevote(harness):
    assert harness.campaign().term == 1
    assert harness.start_prevote().term == 1
    assert harness.journal.term == 1


# ---- as a voter -----------------------------------------------------------------------------------------


def test_vote_is_sent_after_sync(harness):
    silent(harness).receive("n2", RequestVote(3, 1, 0, False))
    assert (harness.journal.vote, harness.sent()) == ("n2", [])
    harness.sync()
    assert harness.sent() == [("n2", Vote(3))]


def test_vote_is_dropped_after_term_change(harness):
    silent(harness).receive("n2", RequestVote(3, 1, 0, False))
    harness.receive("n3", Stale(4))
    harness.sync()
    assert harness.sent_of_type(Vote) == []


def test_node_votes_once_per_term_across_restarts(harness):
    """Unmodified PySyncObj forgets an unsynced vote."""
    silent(harness).receive("n2", RequestVote(3, 1, 0, False))
    harness.sync()
    harness.sent()
    harness.receive("n3", RequestVote(3, 1, 0, False))
    harness.sync()
    assert harness.sent() == []
    harness.disk.crash()
    again = silent(ScriptedPeers(disk=harness.disk))
    again.receive("n3", RequestVote(3, 1, 0, False))
    again.sync()
    assert (again.journal.vote, again.sent()) == ("n2", [])


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"), [(9, 1, False), (3, 2, False), (4, 2, True), (2, 3, True)]
)
def test_vote_requires_up_to_date_log(harness, last_index, last_term, granted):
    harness.replicate(1, 1, 2, term=2)
    harness.sync()
    harness.sent()
    harness.now_s += 0.7
    harness.receive("n3", PreVote(2, 1, last_index, last_term))
    assert harness.only_sent(PreVoteReply).granted is granted
    harness.receive("n3", RequestVote(5, last_index, last_term, False))
    harness.sync()
    assert harness.sent_of_type(Vote) == ([("n3", Vote(5))] if granted else [])
    assert harness.journal.term == 5


def test_prevote_changes_neither_term_nor_vote(harness):
    silent(harness).receive("n2", PreVote(7, 1, 9, 9))
    assert harness.only_sent(PreVoteReply).granted
    assert (harness.journal.term, harness.journal.vote) == (0, None)


def test_stale_prevote_gets_current_term(harness):
    harness.receive("n2", Stale(7))
    harness.receive("n3", PreVote(6, 1, 9, 9))
    assert harness.only_sent(Stale) == Stale(7)


def test_follower_with_live_leader_rejects_elections(harness):
    """This rule, leader stickiness, keeps a partitioned or removed node from deposing a healthy leader."""
    harness.replicate(1)
    harness.sync()
    harness.sent()
    harness.now_s += 0.5
    harness.receive("n3", PreVote(9, 1, 50, 9))
    assert not harness.only_sent(PreVoteReply).granted
    harness.receive("n3", RequestVote(9, 50, 9, False))
    harness.sync()
    assert (harness.sent(), harness.node.term, harness.node.leader_id) == ([], 1, "n2")
    harness.now_s += 0.11
    harness.receive("n3", PreVote(9, 1, 50, 9))
    assert harness.only_sent(PreVoteReply).granted
    harness.receive("n3", RequestVote(9, 50, 9, False))
    assert harness.node.term == 9


def test_leader_rejects_elections(harness):
    term = harness.become_leader()
    harness.receive("n3", PreVote(9, 1, 50, 9))
    assert not harness.only_sent(PreVoteReply).granted
    harness.receive("n3", RequestVote(10, 50, 9, False))
    assert (harness.syncobj_role, harness.node.term) == (Role.LEADER, term)


def test_leadership_transfer_bypasses_stickiness(harness):
    harness.replicate(1)
    harness.sync()
    harness.sent()
    harness.receive("n3", RequestVote(2, 2, 1, True))
    harness.sync()
    assert harness.sent() == [("n3", Vote(2))]


def test_only_leader_can_trigger_immediate_election(harness):
    harness.replicate(1)
    harness.sync()
    harness.receive("n3", TimeoutNow(1))
    assert harness.syncobj_role == Role.FOLLOWER
    harness.receive("n2", TimeoutNow(1))
    assert (harness.syncobj_role, harness.node.term) == (Role.CANDIDATE, 2)
    harness.sync()
    assert harness.sent_of_type(RequestVote) == [(peer, RequestVote(2, 2, 1, True)) for peer in harness.peers]


# ---- fast failover ---------------------------------------------------------------------------------------


def following(size: int = 3, leader: str = "n2") -> ScriptedPeers:
    harness = ScriptedPeers(size=size)
    harness.replicate(1, leader=leader)
    harness.sync()
    harness.sent()
    return harness


def asks_in_ms(harness: ScriptedPeers) -> int:
    return round((harness.node.next_deadline_s - harness.now_s) * 1000)


@pytest.mark.parametrize(("size", "leader", "in_ms"), [(3, "n2", 30), (3, "n3", 30), (7, "n7", 30)])
def test_first_survivor_campaigns_after_leader_exit(size, leader, in_ms):
    harness = following(size, leader)
    harness.node.on_peer_exit(leader)
    assert (asks_in_ms(harness), harness.node.leader_id) == (in_ms, None)
    harness.wait(in_ms / 1000)
    assert [peer for peer, _ in harness.sent_of_type(PreVote)] == harness.peers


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
    harness = following()
    harness.node.on_peer_exit("n2")
    begun_s = harness.now_s
    while harness.now_s < begun_s + 0.6:
        harness.now_s = harness.node.next_deadline_s
        harness.tick()
    assert harness.node.next_deadline_s - harness.now_s >= 0.6
    harness.node.on_peer_exit("n2")  # it is notified on every connection attempt
    assert harness.node.next_deadline_s - harness.now_s >= 0.6
    assert harness.node.elections.started_count == 0


def test_leader_exit_ends_stickiness():
    harness = following()
    harness.receive("n3", PreVote(1, 1, 50, 1))
    assert not harness.only_sent(PreVoteReply).granted
    harness.node.on_peer_exit("n2")
    harness.receive("n3", PreVote(1, 2, 50, 1))
    assert harness.only_sent(PreVoteReply).granted
    harness.receive("n3", RequestVote(2, 50, 1, False))
    harness.sync()
    assert harness.sent() == [("n3", Vote(2))]


def test_granting_prevote_skips_own_slot():
    harness = following()
    harness.node.on_peer_exit("n2")
    harness.receive("n3", PreVote(1, 1, 50, 1))
    assert asks_in_ms(harness) == 150
    harness.receive("n3", RequestVote(2, 50, 1, False))
    assert asks_in_ms(harness) >= 600


@pytest.mark.parametrize(("size", "in_ms"), [(3, 0), (5, 30)])
def test_last_possible_winner_does_not_wait_for_its_slot(size, in_ms):
    harness = following(size)
    harness.node.on_peer_exit("n2")
    harness.receive("n3", PreVote(1, 1, 1, 0))
    assert not harness.only_sent(PreVoteReply).granted
    assert asks_in_ms(harness) == in_ms


def test_outdated_candidate_starts_no_election_while_the_leader_is_live():
    harness = following()
    harness.receive("n3", PreVote(1, 1, 1, 0))
    assert asks_in_ms(harness) >= 600


def test_leader_message_cancels_fast_election():
    harness = following()
    harness.node.on_peer_exit("n2")
    harness.receive("n2", append(1, 2, 1))
    assert (asks_in_ms(harness) >= 600, harness.node.leader_id) == (True, "n2")
    harness.sent()
    harness.receive("n3", PreVote(1, 1, 50, 1))
    assert not harness.only_sent(PreVoteReply).granted
    harness.node.on_peer_exit("n2")
    assert asks_in_ms(harness) == 30, "it may end once more"


def test_follower_exit_is_ignored():
    harness = following()
    due_s = harness.node.next_deadline_s
    harness.node.on_peer_exit("n3")
    assert (harness.node.next_deadline_s, harness.node.leader_id) == (due_s, "n2")
    harness.receive("n3", PreVote(1, 1, 50, 1))
    assert not harness.only_sent(PreVoteReply).granted


def test_leader_ignores_peer_exit():
    harness = ScriptedPeers()
    term = harness.become_leader()
    for peer in harness.peers:
        harness.node.on_peer_exit(peer)
    assert (harness.syncobj_role, harness.node.term) == (Role.LEADER, term)


# ---- check-quorum ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [3, 5, 7])
def test_leader_without_quorum_steps_down(size):
    """Unmodified PySyncObj serves stale reads for 30 s."""
    harness = ScriptedPeers(size=size)
    term = harness.become_leader()
    harness.node.propose(b"x")
    responders = harness.peers[: size // 2 - 1]
    for _ in range(15):
        for peer in responders:
            harness.receive(peer, ack(term, 1))
        harness.wait(0.1)
    assert (harness.syncobj_role, harness.node.role, harness.node.term) == (Role.FOLLOWER, Role.FOLLOWER, term)
    with pytest.raises(NotLeader):
        harness.node.propose(b"y")


@pytest.mark.parametrize("size", [3, 5, 7])
def test_leader_with_quorum_stays(size):
    harness = ScriptedPeers(size=size)
    term = harness.become_leader()
    for _ in range(50):
        for peer in harness.peers[: size // 2]:
            harness.receive(peer, ack(term, 1))
        harness.wait(0.1)
    assert (harness.syncobj_role, harness.node.term) == (Role.LEADER, term)


def test_stale_and_non_member_replies_are_no_quorum(harness):
    term = harness.become_leader()
    for _ in range(15):
        harness.receive("n2", ack(term - 1, 1))
        harness.receive("n9", ack(term, 1))
        harness.wait(0.1)
    assert harness.syncobj_role == Role.FOLLOWER
