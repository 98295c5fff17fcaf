"""Tests for how a leader treats non-voting members, with scripted peers."""

import pytest

from tests.unit.raft.scripted_peers import ScriptedPeers, ack, reject
from tq import limits
from tq.raft.messages import Append, Lost
from tq.raft.read_index import ReadResult

VOTERS = ("n1", "n2", "n3")
READY_S = limits.FOLLOWER_READY_MS / 1000
ROUND_S = 0.25


def directory_of(name: str) -> bytes:
    return name.encode() * 8


def acknowledge(harness: ScriptedPeers, *peers: str) -> None:
    """Append and sync the queued entries, and have ``peers`` acknowledge the whole log."""
    harness.tick()
    harness.sync()
    for peer in peers:
        harness.receive(peer, ack(harness.node.term, harness.journal.last_index))
    harness.tick()


def keep_up(harness: ScriptedPeers, *peers: str, for_s: float) -> None:
    for _ in range(round(for_s / ROUND_S)):
        harness.wait(ROUND_S)
        acknowledge(harness, *peers)


@pytest.fixture
def harness() -> ScriptedPeers:
    """A leader of three voters, with the non-voters n4 and n5, which have just caught up."""
    harness = ScriptedPeers(initial_members={name: directory_of(name) for name in VOTERS})
    harness.become_leader()
    for name in ("n4", "n5"):
        harness.node.add_member(name, directory_of(name))
        acknowledge(harness, "n2", "n3")
    acknowledge(harness, "n4", "n5")
    assert harness.node.membership.non_voters == ["n4", "n5"]
    harness.sent()
    return harness


def test_non_voters_confirm_no_read(harness):
    term, index = harness.node.term, harness.journal.last_index
    ticket = harness.node.start_read()
    harness.tick()
    rounds = {peer: message.round for peer, message in harness.sent_of_type(Append)}
    for peer in ("n4", "n5"):
        harness.receive(peer, ack(term, index, round_=rounds[peer]))
    assert harness.node.reads.take() == []
    harness.receive("n2", ack(term, index, round_=rounds["n2"]))
    assert harness.node.reads.take() == [ReadResult(ticket, index)]


def test_non_voters_receive_only_synced_entries(harness):
    harness.propose(b"a")
    assert {peer for peer, message in harness.sent_of_type(Append) if message.entries}.isdisjoint({"n4", "n5"})
    harness.sync()
    harness.tick()
    assert {peer for peer, message in harness.sent_of_type(Append) if message.entries} >= {"n4", "n5"}


def test_rebuilt_non_voter_receives_the_log_from_its_start(harness):
    """With the lost directory's match index, the leader would report data loss, which stops the new node."""
    harness.node.replace_voter("n4", directory_of("n9"))
    acknowledge(harness, "n2", "n3")
    first, *_ = [message for peer, message in harness.sent_of_type(Append) if peer == "n4"]
    harness.receive("n4", reject(harness.node.term, 1, sequence=first.sequence, prev=first.prev_index))
    harness.tick()
    sent = [message for peer, message in harness.sent() if peer == "n4"]
    assert not any(isinstance(message, Lost) for message in sent)
    assert [message.prev_index for message in sent if isinstance(message, Append) and message.entries] == [1]


def test_non_voters_vote_only_after_they_have_kept_up_for_a_while(harness):
    keep_up(harness, "n2", "n3", "n4", "n5", for_s=READY_S - 1)
    assert harness.node.membership.voters == VOTERS
    keep_up(harness, "n2", "n3", "n4", "n5", for_s=2)
    assert harness.node.membership.voters == (*VOTERS, "n4", "n5")


def test_member_is_unavailable_only_after_a_long_silence(harness):
    keep_up(harness, "n2", "n3", for_s=READY_S - 1)
    assert not harness.node.is_unavailable("n4")
    keep_up(harness, "n2", "n3", for_s=2)
    assert harness.node.is_unavailable("n4")


def test_address_change_promotes_no_non_voter(harness):
    harness.node.update_addresses({"n4": ("n4.example:1", "n4.example:2")})
    keep_up(harness, "n2", "n3", "n4", "n5", for_s=1)
    assert harness.node.membership.records["n4"].addresses == ("n4.example:1", "n4.example:2")
    assert harness.node.membership.voters == VOTERS
