"""Tests for the batches that the leader sends to the voters that the quorum does not need."""

import pytest

from tests.unit.raft.scripted_peers import ScriptedPeers, ack, reject
from tq import limits
from tq.raft.messages import Append, Stale

DELAY_S = limits.FOLLOWER_DELAY_MS / 1000


def sent_counts(harness: ScriptedPeers) -> dict[str, int]:
    """Return the number of entries that each peer was sent since the last call."""
    return {peer: len(message.entries) for peer, message in harness.sent_of_type(Append) if message.entries}


def commit(harness: ScriptedPeers, *peers: str, data: bytes = b"a") -> dict[str, int]:
    """Propose an entry, let ``peers`` acknowledge it in order, and return the entries that were sent."""
    harness.propose(data)
    harness.sync()
    counts = sent_counts(harness)
    for peer in peers:
        harness.receive(peer, ack(harness.node.term, harness.journal.last_index))
    harness.tick()
    return counts


@pytest.fixture
def harness() -> ScriptedPeers:
    """A leader whose follower n3 is slower than n2, and has just been sent an entry."""
    harness = ScriptedPeers()
    harness.become_leader()
    assert commit(harness, "n2", "n3") == {"n2": 1, "n3": 1}
    return harness


def test_slower_follower_gets_one_batch_after_the_delay(harness):
    for _ in range(3):
        assert commit(harness, "n2") == {"n2": 1}
    assert harness.node.commit_queue.commit_index == harness.journal.last_index
    assert harness.node.next_deadline_s == pytest.approx(harness.now_s + DELAY_S)
    harness.wait(DELAY_S)
    [batch] = [message for peer, message in harness.sent_of_type(Append) if peer == "n3"]
    assert (len(batch.entries), batch.commit_index) == (3, harness.journal.last_index)


def test_infrequent_entries_are_not_delayed(harness):
    for _ in range(3):
        harness.wait(DELAY_S)
        assert commit(harness, "n2", "n3") == {"n2": 1, "n3": 1}


def test_trailing_voter_replaces_a_stalled_follower(harness):
    assert commit(harness) == {"n2": 1}
    index = harness.journal.last_index
    assert harness.node.commit_queue.commit_index == index - 1
    harness.wait(DELAY_S)
    assert sent_counts(harness) == {"n3": 1}
    harness.receive("n3", ack(harness.node.term, index))
    harness.tick()
    assert harness.node.commit_queue.commit_index == index
    for _ in range(3):
        assert commit(harness, "n3")["n3"] == 1


def test_follower_with_clients_is_not_delayed(harness):
    assert commit(harness, "n2") == {"n2": 1}
    harness.node.on_relayed_request("n3")
    assert harness.node.needs_turn
    harness.tick()
    assert sent_counts(harness) == {"n3": 1}
    for _ in range(3):
        assert commit(harness, "n2", "n3") == {"n2": 1, "n3": 1}


def test_large_entries_are_not_delayed(harness):
    harness.wait(DELAY_S)
    for _ in range(3):
        assert commit(harness, "n2", "n3", data=bytes(100_000)) == {"n2": 1, "n3": 1}


def test_rejection_ends_the_delay(harness):
    matched_index = harness.journal.last_index
    commit(harness, "n2")
    harness.wait(DELAY_S)
    [lost] = [message for peer, message in harness.sent_of_type(Append) if peer == "n3"]
    harness.receive("n3", reject(harness.node.term, matched_index, sequence=lost.sequence + 1, prev=matched_index + 1))
    harness.tick()
    assert sent_counts(harness) == {"n3": 1}


def test_trailing_voter_is_asked_for_its_vote_in_the_next_election(harness):
    harness.receive("n2", Stale(harness.node.term + 1))
    harness.sync()
    harness.sent()
    harness.become_leader()
    assert commit(harness, "n2", "n3") == {"n2": 1, "n3": 1}


def test_leadership_transfer_ends_the_delay(harness):
    commit(harness, "n2")
    harness.node.transfer_leadership("n3")
    harness.tick()
    assert sent_counts(harness) == {"n3": 1}


def test_held_entries_are_not_compacted():
    harness = ScriptedPeers(segment_bytes=100, keep_bytes=0)
    harness.become_leader()
    commit(harness, "n2", "n3")
    for _ in range(5):
        commit(harness, "n2", data=bytes(100))
    harness.node.commit_queue.take(limits.MIB)
    harness.node.compact(harness.journal.last_index)
    harness.wait(DELAY_S)
    assert sent_counts(harness) == {"n3": 5}


def test_nothing_is_delayed_with_five_voters():
    harness = ScriptedPeers(size=5)
    harness.become_leader()
    commit(harness, *harness.peers)
    assert commit(harness, "n2", "n3") == dict.fromkeys(harness.peers, 1)
