"""Tests for a leader, with scripted followers: commit rules, stale replies, retransmission, flow control and reads."""

import pytest
from pysyncobj import SyncObj

from tests.unit.raft.scripted_peers import ScriptedPeers, ack, reject
from tq import limits
from tq.errors import InternalError, NotLeader
from tq.raft.messages import Ack, Append, Lost, Stale, Vote
from tq.raft.peer_progress import PeerProgress
from tq.raft.pysyncobj_adapter import Role
from tq.raft.read_index import ReadResult


@pytest.fixture
def harness() -> ScriptedPeers:
    return ScriptedPeers()


def appends(harness: ScriptedPeers, peer: str = "n2") -> list[Append]:
    return [message for to, message in harness.sent_of_type(Append) if to == peer]


def carrying(harness: ScriptedPeers, peer: str = "n2") -> list[Append]:
    return [message for message in appends(harness, peer) if message.entries]


# ---- commit rules ---------------------------------------------------------------------------------------


def test_entries_are_sent_before_local_sync(harness):
    harness.become_leader()
    harness.propose(b"a")
    assert harness.journal.needs_sync
    [message] = carrying(harness)
    assert (message.prev_index, [payload for _, payload in message.entries]) == (2, [b"\x01a"])


def test_leader_does_not_count_its_unsynced_entries(harness):
    """One synced follower and an unsynced leader are not a majority of three."""
    term = harness.become_leader()
    harness.propose(b"a")
    harness.receive("n2", ack(term, 3))
    harness.tick()
    assert (harness.node._syncobj.commit_index, harness.node.commit_queue.commit_index) == (2, 2)
    job = harness.journal.begin_sync()
    job.run()
    harness.receive("n2", ack(term, 3))
    harness.tick()
    assert harness.node._syncobj.commit_index == 2
    harness.journal.end_sync(job, None)
    harness.node.on_synced()
    harness.tick()
    assert harness.node.commit_queue.commit_index == 3


def test_unsynced_entries_do_not_count_in_larger_clusters():
    harness = ScriptedPeers(size=5)
    term = harness.become_leader()
    harness.propose(b"a")
    for peer in ("n2", "n3", "n4"):
        harness.receive(peer, ack(term, 3))
    harness.tick()
    assert harness.node._syncobj.commit_index == 2


@pytest.mark.parametrize("size", [3, 5, 7])
def test_entry_commits_when_majority_has_synced(size):
    harness = ScriptedPeers(size=size)
    term = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    for peer in harness.peers[: size // 2 - 1]:
        harness.receive(peer, *[ack(term, 3)] * 4)
    harness.tick()
    assert harness.node.commit_queue.commit_index == 2
    harness.receive(harness.peers[-1], ack(term, 3))
    harness.tick()
    assert harness.node.commit_queue.commit_index == 3


def test_acknowledgement_from_earlier_term_is_ignored():
    """Two of five nodes have the entry, and a stale message must not count as a third."""
    harness = ScriptedPeers(size=5)
    first = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    late = ack(first, 3)
    harness.receive("n4", Stale(first + 1))
    second = harness.become_leader()
    assert second > first
    harness.propose(b"b")
    harness.sync()
    index = harness.journal.last_index
    before = harness.node.commit_queue.commit_index
    harness.receive("n2", ack(second, index))
    harness.receive("n3", late, ack(first, index))
    harness.tick()
    assert harness.node.commit_queue.commit_index == before


def test_rejection_from_earlier_term_is_ignored(harness):
    first = harness.become_leader()
    harness.receive("n3", Stale(first + 1))
    second = harness.become_leader()
    harness.propose(b"a")
    harness.sent()
    for term in (first, second - 1):
        harness.receive("n2", reject(term, 1, sequence=99, prev=99))
        harness.tick()
        assert carrying(harness) == []


def test_earlier_term_entries_commit_only_with_current_term_entry():
    """Raft 5.4.2."""
    harness = ScriptedPeers()
    harness.replicate(1, 1)
    harness.sync()
    harness.sent()
    term = harness.win_election()
    harness.sync()
    harness.receive("n2", ack(term, 3))
    harness.tick()
    assert (harness.node.commit_queue.commit_index, harness.node.role) == (1, Role.CANDIDATE)
    harness.receive("n2", ack(term, 4))
    harness.tick()
    assert (harness.node.commit_queue.commit_index, harness.node.role) == (4, Role.LEADER)


def test_leadership_is_reported_after_first_commit(harness):
    harness.win_election()
    with pytest.raises(NotLeader):
        harness.node.propose(b"x")
    with pytest.raises(NotLeader):
        harness.node.start_read()


def test_acknowledgement_beyond_log_end_is_fatal(harness):
    term = harness.become_leader()
    with pytest.raises(InternalError, match="n2 acknowledged entry 9"):
        harness.receive("n2", ack(term, 9))


def test_queued_proposals_are_dropped_on_step_down(harness):
    term = harness.become_leader()
    harness.propose(b"in the log")
    harness.node.propose(b"waiting")
    harness.receive("n3", Stale(term + 4))
    harness.sync()
    harness.tick()
    assert harness.journal.last_index == 3


# ---- replication ----------------------------------------------------------------------------------------


def test_acknowledgement_does_not_resend_inflight_entries(harness):
    """SyncObj moves its next index back on every success (line 1082)."""
    term = harness.become_leader()
    for data in (b"a", b"b", b"c", b"d"):
        harness.propose(data)
    harness.sync()
    assert [len(message.entries) for message in carrying(harness)] == [1, 1, 1, 1]
    for matched in (3, 4, 5):
        harness.receive("n2", ack(term, matched))
        harness.tick()
        assert carrying(harness) == []
    harness.propose(b"e")
    assert [(message.prev_index, len(message.entries)) for message in carrying(harness)] == [(6, 1)]


def test_late_local_sync_does_not_resend_inflight_entries(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    harness.propose(b"b")
    carrying(harness)
    harness.receive("n2", ack(term, 3))
    harness.sync()
    harness.tick()
    assert carrying(harness) == []


def test_rejection_resets_next_index_once(harness):
    """The other in-flight appends are rejected too, and those rejections are ignored."""
    term = harness.become_leader()
    for data in (b"a", b"b", b"c", b"d"):
        harness.propose(data)
    harness.sync()
    sequences = [message.sequence for message in carrying(harness)]
    for at, sequence in enumerate(sequences[1:]):
        harness.receive("n2", reject(term, 2, sequence=sequence, prev=3 + at))
        harness.tick()
    [again] = carrying(harness)
    assert (again.prev_index, len(again.entries)) == (2, 4)
    harness.receive("n2", *[reject(term, 2, sequence=sequences[-1], prev=5)] * 3)
    harness.tick()
    assert carrying(harness) == []


def test_rejection_after_reset_is_handled(harness):
    """There is at most one reset per round trip, and no necessary reset is missed."""
    harness.replicate(1, 1, 1)
    term = harness.win_election()
    harness.sync()
    [message] = carrying(harness)
    assert message.prev_index == 4
    for matched in (3, 2, 1):
        harness.receive("n2", reject(term, matched, sequence=message.sequence, prev=message.prev_index))
        harness.tick()
        [message] = carrying(harness)
        assert (message.prev_index, len(message.entries)) == (matched, 5 - matched)


def test_unresponsive_follower_is_not_flooded(harness):
    """Unmodified PySyncObj repeatedly sends all of a member's missing entries."""
    harness.become_leader()
    data = bytes(100_000)
    for _ in range(300):
        harness.node.propose(data)
        harness.tick()
        harness.sync()
        harness.receive("n3", ack(harness.node.term, harness.journal.last_index))
        harness.wait(limits.COMMIT_NOTIFY_MS / 1000)
    sent = appends(harness)
    size = sum(len(payload) for message in sent for _, payload in message.entries)
    assert size <= limits.PEER_INFLIGHT_BYTES_MAX + limits.PEER_BATCH_BYTES
    assert len([message for message in sent if message.entries]) <= limits.PEER_INFLIGHT_MESSAGES_MAX
    assert harness.node.commit_queue.commit_index == harness.journal.last_index
    harness.receive("n2", ack(harness.node.term, sent[0].prev_index))
    harness.tick()
    assert carrying(harness) == []
    for _ in range(5):
        harness.wait(0.151)
        [probe] = appends(harness)
        assert (probe.entries, probe.prev_index) == ((), sent[-1].prev_index)
        harness.receive("n3", ack(harness.node.term, harness.journal.last_index))
    harness.receive("n2", reject(harness.node.term, 2, sequence=probe.sequence, prev=probe.prev_index))
    harness.tick()
    again = carrying(harness)
    assert again[0].prev_index == 2
    assert sum(len(payload) for message in again for _, payload in message.entries) <= 9 * limits.MIB
    matched = again[-1].prev_index + len(again[-1].entries)
    harness.receive("n2", ack(harness.node.term, matched))
    harness.tick()
    assert carrying(harness)[0].prev_index == matched


def test_messages_are_size_limited_but_fit_any_entry(harness):
    """Unmodified PySyncObj fails at 128 KiB."""
    harness.become_leader()
    sizes = [300_000] * 6 + [5_000_000, 10, 10]
    for size in sizes:
        harness.node.propose(bytes(size))
    harness.tick()
    sent = [[len(payload) - 1 for _, payload in message.entries] for message in carrying(harness)]
    assert [size for batch in sent for size in batch] == sizes
    assert sent == [[300_000] * 3, [300_000] * 3, [5_000_000], [10, 10]]


def test_old_entries_are_sent_from_the_disk(harness):
    term = harness.become_leader()
    for number in range(20):
        harness.propose(b"%d " % number + bytes(80_000))
        harness.sync()
        harness.receive("n3", ack(term, harness.journal.last_index))
        harness.tick()
    assert harness.journal.get_cached(4) is None
    [last, *_] = reversed(appends(harness))
    harness.receive("n2", reject(term, 2, sequence=last.sequence, prev=last.prev_index))
    harness.tick()
    payloads: list[bytes] = []
    while len(payloads) < 20:
        sent = carrying(harness)
        if harness.journal.get_cached(sent[0].prev_index + 1) is None:
            assert len(sent) == 1  # entries read from disk are sent one message at a time
        payloads += [payload for message in sent for _, payload in message.entries]
        harness.receive("n2", ack(term, sent[-1].prev_index + len(sent[-1].entries)))
        harness.tick()
    assert payloads == [b"\x01%d " % number + bytes(80_000) for number in range(20)]


def test_heartbeats_are_sent_when_idle(harness):
    term = harness.become_leader()
    harness.wait(0.151)
    beats = harness.sent_of_type(Append)
    assert [(peer, message.prev_index, message.entries) for peer, message in beats] == [("n2", 2, ()), ("n3", 2, ())]
    harness.wait(0.1)
    assert harness.sent() == []
    assert harness.node.next_deadline_s == pytest.approx(harness.now_s + 0.05)
    harness.propose(b"a")
    harness.sent()
    harness.wait(0.06)
    assert harness.sent() == []
    assert [message.term for message in [beats[0][1]]] == [term]


def test_commit_index_is_sent_promptly_to_followers_with_clients(harness):
    term = harness.become_leader()
    for peer in harness.peers:
        harness.node.on_relayed_request(peer)
    harness.propose(b"a")
    harness.sync()
    harness.sent()
    harness.receive("n2", ack(term, 3))
    harness.tick()
    assert harness.sent() == []
    assert harness.node.next_deadline_s == pytest.approx(harness.now_s + limits.COMMIT_NOTIFY_MS / 1000)
    harness.wait(limits.COMMIT_NOTIFY_MS / 1000)
    assert [message.commit_index for _, message in harness.sent_of_type(Append)] == [3, 3]
    harness.wait(limits.COMMIT_NOTIFY_MS / 1000)
    assert harness.sent() == []


def test_single_entry_takes_one_tick(harness, monkeypatch):
    """One tick appends the entry, sends it and commits earlier acknowledged entries."""
    term = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    harness.receive("n2", ack(term, 3))
    harness.sent()
    ticks = []
    tick = SyncObj.doTick
    monkeypatch.setattr(SyncObj, "doTick", lambda self, wait_s: ticks.append(tick(self, wait_s)))
    harness.propose(b"b")
    sent = [
        (message.commit_index, message.prev_index, len(message.entries)) for _, message in harness.sent_of_type(Append)
    ]
    assert sent == [(3, 3, 1)]
    assert len(ticks) == 1


def test_commit_index_is_sent_with_next_entry(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    harness.sent()
    harness.receive("n2", ack(term, 3))
    harness.tick()
    harness.propose(b"b")
    assert [(message.commit_index, len(message.entries)) for message in appends(harness)] == [(3, 1)]
    harness.wait(limits.FOLLOWER_DELAY_MS / 1000)
    assert appends(harness) == []


def test_redundant_acknowledgement_needs_no_turn(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    harness.sent()
    harness.receive("n2", ack(term, 3))
    assert not harness.node.is_idle_leader
    harness.tick()
    assert harness.node.is_idle_leader
    harness.receive("n3", ack(term, 3))
    assert harness.node.is_idle_leader


def test_a_lost_append_is_found_by_the_next_heartbeat(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    harness.sent()  # lost
    harness.wait(0.151)
    [probe] = appends(harness)
    assert (probe.prev_index, probe.prev_term) == (3, term)


def test_follower_behind_compacted_log_gets_no_appends(harness):
    term = harness.become_leader()
    for _ in range(40):
        harness.propose(bytes(100_000))
        harness.sync()
        harness.receive("n3", ack(term, harness.journal.last_index))
        harness.tick()
    harness.sent()
    assert harness.journal.compact(harness.journal.last_index)
    harness.node._leader.on_compacted()
    harness.wait(0.151)
    [probe] = appends(harness)
    harness.receive("n2", reject(term, 2, sequence=probe.sequence, prev=probe.prev_index))
    harness.receive("n3", ack(term, harness.journal.last_index))
    for _ in range(3):
        harness.wait(0.151)
        [probe] = appends(harness)
        assert probe.entries == ()
        harness.receive("n3", ack(term, harness.journal.last_index))
    assert harness.syncobj_role == Role.LEADER


# ---- a member that lost data ------------------------------------------------------------------------------


def test_follower_that_lost_entries_is_notified(harness):
    """This happens with a disk that ignores syncs, or with an outdated copy of a data directory."""
    term = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    harness.receive("n2", ack(term, 3))
    harness.sent()
    harness.wait(0.151)
    [probe] = appends(harness)
    harness.receive("n2", reject(term, 1, sequence=probe.sequence, prev=3))
    assert harness.sent() == [("n2", Lost(term, 3))]
    harness.tick()
    assert carrying(harness) == []


def test_reordered_rejection_is_not_data_loss(harness):
    """The follower rejected the second append and then accepted the first, and the replies were reordered."""
    term = harness.become_leader()
    harness.propose(b"a")
    harness.propose(b"b")
    harness.sync()
    first, second = carrying(harness)
    harness.receive("n2", ack(term, 3, sequence=first.sequence))
    harness.receive("n2", reject(term, 2, sequence=second.sequence, prev=3))
    assert harness.sent_of_type(Lost) == []
    harness.tick()
    [again] = carrying(harness)
    assert (again.prev_index, len(again.entries)) == (3, 1)


# ---- reads ----------------------------------------------------------------------------------------------


def test_read_waits_for_quorum_of_later_round(harness):
    """An earlier round does not show that this node was still the leader when the read arrived."""
    term = harness.become_leader()
    ticket = harness.node.start_read()
    harness.receive("n2", ack(term, 2))
    assert harness.node.reads.take() == []
    assert harness.node._needs_tick
    harness.tick()
    [message] = appends(harness)
    harness.receive("n3", ack(term, 2, round_=message.round - 1))
    assert harness.node.reads.take() == []
    harness.receive("n3", ack(term, 2, round_=message.round))
    assert harness.node.reads.take() == [ReadResult(ticket, 2)]
    assert harness.node.reads.take() == []


def test_read_ignores_round_in_progress(harness):
    term = harness.become_leader()
    first = harness.node.start_read()
    harness.tick()
    round_ = appends(harness)[-1].round
    second = harness.node.start_read()
    harness.receive("n2", ack(term, 2, round_=round_))
    assert harness.node.reads.take() == [ReadResult(first, 2)]
    harness.tick()
    harness.receive("n2", ack(term, 2, round_=appends(harness)[-1].round))
    assert harness.node.reads.take() == [ReadResult(second, 2)]


@pytest.mark.parametrize("size", [5, 7])
def test_a_read_needs_a_majority(size):
    harness = ScriptedPeers(size=size)
    term = harness.become_leader()
    ticket = harness.node.start_read()
    harness.tick()
    round_ = appends(harness)[-1].round
    for peer in harness.peers[: size // 2 - 1]:
        harness.receive(peer, *[ack(term, 2, round_=round_)] * 5)
    harness.receive(harness.peers[-1], ack(term - 1, 2, round_=round_))
    harness.receive("n99", ack(term, 2, round_=round_))
    assert harness.node.reads.take() == []
    harness.receive(harness.peers[-2], ack(term, 2, round_=round_))
    assert harness.node.reads.take() == [ReadResult(ticket, 2)]


def test_reads_fail_on_step_down(harness):
    term = harness.become_leader()
    ticket = harness.node.start_read()
    harness.tick()
    harness.receive("n3", Stale(term + 1))
    assert harness.node.reads.take() == [ReadResult(ticket, None)]


def test_rounds_from_earlier_term_confirm_no_reads(harness):
    first = harness.become_leader()
    harness.node.start_read()
    harness.tick()
    old_round = appends(harness)[-1].round
    harness.receive("n3", Stale(first + 1))
    harness.node.reads.take()
    harness.become_leader()
    harness.node.start_read()
    harness.tick()
    harness.receive("n2", ack(first, 2, round_=old_round))
    assert harness.node.reads.take() == []


def test_single_node_confirms_reads_immediately():
    harness = ScriptedPeers(size=1)
    harness.tick()
    harness.sync()
    harness.tick()
    ticket = harness.node.start_read()
    assert harness.node.reads.take() == [ReadResult(ticket, 2)]


def test_clock_offsets_are_measured(harness):
    term = harness.become_leader()
    harness.receive("n2", Ack(term, 1, 0, 9_000_000, 2))
    assert harness.node._peer_clock_offsets_ms["n2"] == 9_000_000 - round(harness.now_s * 1000)


def test_duplicate_vote_does_not_restart_leadership(harness):
    term = harness.become_leader()
    harness.receive("n2", Vote(term))
    harness.receive("n3", Vote(term))
    assert harness.journal.last_index == 2


# ---- non-voters -------------------------------------------------------------------------------------------


def test_follower_near_log_end_is_caught_up():
    progress = PeerProgress(11, 0.0, is_voter=False)
    progress.match_index = 9
    progress.update_caught_up(10, 0.5)
    assert progress.caught_up_s is None
    progress.match_index = 10
    progress.update_caught_up(20, 0.6)
    progress.update_caught_up(30, 1.5)
    progress.match_index = 20
    progress.update_caught_up(40, 1.6)
    assert progress.caught_up_s == 0.6
    progress.update_caught_up(90, 2.7)
    assert progress.caught_up_s is None
