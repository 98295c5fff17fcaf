"""Tests for leader hazards (H3, H5, H9, H14, H15) and reads, with scripted followers."""

from __future__ import annotations

import pytest
from pysyncobj import SyncObj

from tests.unit.raft.scripted_peers import ScriptedPeers, ack, reject
from tq import limits
from tq.errors import InternalError, NotLeader
from tq.raft.leader import PeerProgress
from tq.raft.messages import Ack, Append, Lost, Stale, Vote
from tq.raft.pysyncobj_adapter import Role
from tq.raft.read_index import ReadResult


@pytest.fixture
def desk() -> ScriptedPeers:
    return ScriptedPeers()


def appends(desk: ScriptedPeers, peer: str = "n2") -> list[Append]:
    return [message for to, message in desk.sent_of_type(Append) if to == peer]


def carrying(desk: ScriptedPeers, peer: str = "n2") -> list[Append]:
    return [message for message in appends(desk, peer) if message.entries]


# ---- commit rules ---------------------------------------------------------------------------------------


def test_entries_are_sent_before_local_sync(desk):
    desk.become_leader()
    desk.propose(b"a")
    assert desk.journal.needs_sync
    [message] = carrying(desk)
    assert (message.prev_index, [payload for _, payload in message.entries]) == (2, [b"\x01a"])


def test_leader_does_not_count_its_unsynced_entries(desk):
    """H5: one synced follower and an unsynced leader are not a majority of three."""
    term = desk.become_leader()
    desk.propose(b"a")
    desk.receive("n2", ack(term, 3))
    desk.tick()
    assert (desk.node._syncobj.commit_index, desk.node.commit_queue.commit_index) == (2, 2)
    job = desk.journal.begin_sync()
    job.run()
    desk.receive("n2", ack(term, 3))
    desk.tick()
    assert desk.node._syncobj.commit_index == 2
    desk.journal.end_sync(job, None)
    desk.node.on_synced()
    desk.tick()
    assert desk.node.commit_queue.commit_index == 3


def test_unsynced_entries_do_not_count_in_larger_clusters():
    desk = ScriptedPeers(size=5)
    term = desk.become_leader()
    desk.propose(b"a")
    for peer in ("n2", "n3", "n4"):
        desk.receive(peer, ack(term, 3))
    desk.tick()
    assert desk.node._syncobj.commit_index == 2


@pytest.mark.parametrize("size", [3, 5, 7])
def test_entry_commits_when_majority_has_synced(size):
    desk = ScriptedPeers(size=size)
    term = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    for peer in desk.peers[: size // 2 - 1]:
        desk.receive(peer, *[ack(term, 3)] * 4)
    desk.tick()
    assert desk.node.commit_queue.commit_index == 2
    desk.receive(desk.peers[-1], ack(term, 3))
    desk.tick()
    assert desk.node.commit_queue.commit_index == 3


def test_acknowledgement_from_earlier_term_is_ignored():
    """H3: two of five nodes have the entry, and a stale message must not count as a third."""
    desk = ScriptedPeers(size=5)
    first = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    late = ack(first, 3)
    desk.receive("n4", Stale(first + 1))
    second = desk.become_leader()
    assert second > first
    desk.propose(b"b")
    desk.sync()
    index = desk.journal.last_index
    before = desk.node.commit_queue.commit_index
    desk.receive("n2", ack(second, index))
    desk.receive("n3", late, ack(first, index))
    desk.tick()
    assert desk.node.commit_queue.commit_index == before


def test_rejection_from_earlier_term_is_ignored(desk):
    first = desk.become_leader()
    desk.receive("n3", Stale(first + 1))
    second = desk.become_leader()
    desk.propose(b"a")
    desk.sent()
    for term in (first, second - 1):
        desk.receive("n2", reject(term, 1, sequence=99, prev=99))
        desk.tick()
        assert carrying(desk) == []


def test_earlier_term_entries_commit_only_with_current_term_entry():
    """Raft 5.4.2."""
    desk = ScriptedPeers()
    desk.replicate(1, 1)
    desk.sync()
    desk.sent()
    term = desk.win_election()
    desk.sync()
    desk.receive("n2", ack(term, 3))
    desk.tick()
    assert (desk.node.commit_queue.commit_index, desk.node.role) == (1, Role.CANDIDATE)
    desk.receive("n2", ack(term, 4))
    desk.tick()
    assert (desk.node.commit_queue.commit_index, desk.node.role) == (4, Role.LEADER)


def test_leadership_is_reported_after_first_commit(desk):
    desk.win_election()
    with pytest.raises(NotLeader):
        desk.node.propose(b"x")
    with pytest.raises(NotLeader):
        desk.node.start_read()


def test_acknowledgement_beyond_log_end_is_fatal(desk):
    term = desk.become_leader()
    with pytest.raises(InternalError, match="n2 acknowledged entry 9"):
        desk.receive("n2", ack(term, 9))


def test_queued_proposals_are_dropped_on_step_down(desk):
    term = desk.become_leader()
    desk.propose(b"in the log")
    desk.node.propose(b"waiting")
    desk.receive("n3", Stale(term + 4))
    desk.sync()
    desk.tick()
    assert desk.journal.last_index == 3


# ---- replication ----------------------------------------------------------------------------------------


def test_acknowledgement_does_not_resend_inflight_entries(desk):
    """SyncObj moves its next index back on every success (line 1082)."""
    term = desk.become_leader()
    for data in (b"a", b"b", b"c", b"d"):
        desk.propose(data)
    desk.sync()
    assert [len(message.entries) for message in carrying(desk)] == [1, 1, 1, 1]
    for matched in (3, 4, 5):
        desk.receive("n2", ack(term, matched))
        desk.tick()
        assert carrying(desk) == []
    desk.propose(b"e")
    assert [(message.prev_index, len(message.entries)) for message in carrying(desk)] == [(6, 1)]


def test_late_local_sync_does_not_resend_inflight_entries(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.propose(b"b")
    carrying(desk)
    desk.receive("n2", ack(term, 3))
    desk.sync()
    desk.tick()
    assert carrying(desk) == []


def test_rejection_resets_next_index_once(desk):
    """H14: the other in-flight appends are rejected too, and those rejections are ignored."""
    term = desk.become_leader()
    for data in (b"a", b"b", b"c", b"d"):
        desk.propose(data)
    desk.sync()
    sequences = [message.sequence for message in carrying(desk)]
    for at, sequence in enumerate(sequences[1:]):
        desk.receive("n2", reject(term, 2, sequence=sequence, prev=3 + at))
        desk.tick()
    [again] = carrying(desk)
    assert (again.prev_index, len(again.entries)) == (2, 4)
    desk.receive("n2", *[reject(term, 2, sequence=sequences[-1], prev=5)] * 3)
    desk.tick()
    assert carrying(desk) == []


def test_rejection_after_reset_is_handled(desk):
    """There is at most one reset per round trip, and no necessary reset is missed."""
    desk.replicate(1, 1, 1)
    term = desk.win_election()
    desk.sync()
    [message] = carrying(desk)
    assert message.prev_index == 4
    for matched in (3, 2, 1):
        desk.receive("n2", reject(term, matched, sequence=message.sequence, prev=message.prev_index))
        desk.tick()
        [message] = carrying(desk)
        assert (message.prev_index, len(message.entries)) == (matched, 5 - matched)


def test_unresponsive_follower_is_not_flooded(desk):
    """H15."""
    desk.become_leader()
    data = bytes(100_000)
    for _ in range(300):
        desk.node.propose(data)
        desk.tick()
        desk.sync()
        desk.receive("n3", ack(desk.node.term, desk.journal.last_index))
        desk.wait(limits.COMMIT_NOTIFY_MS / 1000)
    sent = appends(desk)
    size = sum(len(payload) for message in sent for _, payload in message.entries)
    assert size <= limits.PEER_INFLIGHT_BYTES_MAX + limits.PEER_BATCH_BYTES
    assert len([message for message in sent if message.entries]) <= limits.PEER_INFLIGHT_MESSAGES_MAX
    assert desk.node.commit_queue.commit_index == desk.journal.last_index
    desk.receive("n2", ack(desk.node.term, sent[0].prev_index))
    desk.tick()
    assert carrying(desk) == []
    for _ in range(5):
        desk.wait(0.151)
        [probe] = appends(desk)
        assert (probe.entries, probe.prev_index) == ((), sent[-1].prev_index)
        desk.receive("n3", ack(desk.node.term, desk.journal.last_index))
    desk.receive("n2", reject(desk.node.term, 2, sequence=probe.sequence, prev=probe.prev_index))
    desk.tick()
    again = carrying(desk)
    assert again[0].prev_index == 2
    assert sum(len(payload) for message in again for _, payload in message.entries) <= 9 * limits.MIB
    matched = again[-1].prev_index + len(again[-1].entries)
    desk.receive("n2", ack(desk.node.term, matched))
    desk.tick()
    assert carrying(desk)[0].prev_index == matched


def test_messages_are_size_limited_but_fit_any_entry(desk):
    """H12: unmodified PySyncObj fails at 128 KiB."""
    desk.become_leader()
    sizes = [300_000] * 6 + [5_000_000, 10, 10]
    for size in sizes:
        desk.node.propose(bytes(size))
    desk.tick()
    sent = [[len(payload) - 1 for _, payload in message.entries] for message in carrying(desk)]
    assert [size for batch in sent for size in batch] == sizes
    assert sent == [[300_000] * 3, [300_000] * 3, [5_000_000], [10, 10]]


def test_old_entries_are_sent_from_the_disk(desk):
    term = desk.become_leader()
    for number in range(20):
        desk.propose(b"%d " % number + bytes(80_000))
        desk.sync()
        desk.receive("n3", ack(term, desk.journal.last_index))
        desk.tick()
    assert desk.journal.get_cached(4) is None
    [last, *_] = reversed(appends(desk))
    desk.receive("n2", reject(term, 2, sequence=last.sequence, prev=last.prev_index))
    desk.tick()
    payloads: list[bytes] = []
    while len(payloads) < 20:
        sent = carrying(desk)
        if desk.journal.get_cached(sent[0].prev_index + 1) is None:
            assert len(sent) == 1  # what must be read goes a message at a time
        payloads += [payload for message in sent for _, payload in message.entries]
        desk.receive("n2", ack(term, sent[-1].prev_index + len(sent[-1].entries)))
        desk.tick()
    assert payloads == [b"\x01%d " % number + bytes(80_000) for number in range(20)]


def test_heartbeats_are_sent_when_idle(desk):
    term = desk.become_leader()
    desk.wait(0.151)
    beats = desk.sent_of_type(Append)
    assert [(peer, message.prev_index, message.entries) for peer, message in beats] == [("n2", 2, ()), ("n3", 2, ())]
    desk.wait(0.1)
    assert desk.sent() == []
    assert desk.node.next_deadline_s == pytest.approx(desk.now_s + 0.05)
    desk.propose(b"a")
    desk.sent()
    desk.wait(0.06)
    assert desk.sent() == []
    assert [message.term for message in [beats[0][1]]] == [term]


def test_commit_index_is_sent_promptly(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    desk.sent()
    desk.receive("n2", ack(term, 3))
    desk.tick()
    assert desk.sent() == []
    assert desk.node.next_deadline_s == pytest.approx(desk.now_s + limits.COMMIT_NOTIFY_MS / 1000)
    desk.wait(limits.COMMIT_NOTIFY_MS / 1000)
    assert [message.commit_index for _, message in desk.sent_of_type(Append)] == [3, 3]
    desk.wait(limits.COMMIT_NOTIFY_MS / 1000)
    assert desk.sent() == []


def test_single_entry_takes_one_tick(desk, monkeypatch):
    """One tick appends the entry, sends it to both followers and commits earlier acknowledged entries."""
    term = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    desk.receive("n2", ack(term, 3))
    desk.sent()
    ticks = []
    tick = SyncObj.doTick
    monkeypatch.setattr(SyncObj, "doTick", lambda self, wait_s: ticks.append(tick(self, wait_s)))
    desk.propose(b"b")
    sent = [
        (message.commit_index, message.prev_index, len(message.entries)) for _, message in desk.sent_of_type(Append)
    ]
    assert sent == [(3, 3, 1)] * 2
    assert len(ticks) == 1


def test_commit_index_is_sent_with_next_entry(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    desk.sent()
    desk.receive("n2", ack(term, 3))
    desk.tick()
    desk.propose(b"b")
    assert [(message.commit_index, len(message.entries)) for _, message in desk.sent_of_type(Append)] == [
        (3, 1),
        (3, 1),
    ]
    desk.wait(limits.COMMIT_NOTIFY_MS / 1000)
    assert desk.sent() == []


def test_redundant_acknowledgement_needs_no_turn(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    desk.sent()
    desk.receive("n2", ack(term, 3))
    assert not desk.node.is_idle_leader
    desk.tick()
    assert desk.node.is_idle_leader
    desk.receive("n3", ack(term, 3))
    assert desk.node.is_idle_leader


def test_a_lost_append_is_found_by_the_next_heartbeat(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    desk.sent()  # lost
    desk.wait(0.151)
    [probe] = appends(desk)
    assert (probe.prev_index, probe.prev_term) == (3, term)


def test_follower_behind_compacted_log_gets_no_appends(desk):
    term = desk.become_leader()
    for _ in range(40):
        desk.propose(bytes(100_000))
        desk.sync()
        desk.receive("n3", ack(term, desk.journal.last_index))
        desk.tick()
    desk.sent()
    assert desk.journal.compact(desk.journal.last_index)
    desk.node._leader.on_compacted()
    desk.wait(0.151)
    [probe] = appends(desk)
    desk.receive("n2", reject(term, 2, sequence=probe.sequence, prev=probe.prev_index))
    desk.receive("n3", ack(term, desk.journal.last_index))
    for _ in range(3):
        desk.wait(0.151)
        [probe] = appends(desk)
        assert probe.entries == ()
        desk.receive("n3", ack(term, desk.journal.last_index))
    assert desk.syncobj_role == Role.LEADER


# ---- a member that lost data ------------------------------------------------------------------------------


def test_follower_that_lost_entries_is_notified(desk):
    """This happens with a disk that ignores syncs, or with an outdated copy of a data directory."""
    term = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    desk.receive("n2", ack(term, 3))
    desk.sent()
    desk.wait(0.151)
    [probe] = appends(desk)
    desk.receive("n2", reject(term, 1, sequence=probe.sequence, prev=3))
    assert desk.sent() == [("n2", Lost(term, 3))]
    desk.tick()
    assert carrying(desk) == []


def test_reordered_rejection_is_not_data_loss(desk):
    """The follower rejected the second append and then accepted the first, and the replies were reordered."""
    term = desk.become_leader()
    desk.propose(b"a")
    desk.propose(b"b")
    desk.sync()
    first, second = carrying(desk)
    desk.receive("n2", ack(term, 3, sequence=first.sequence))
    desk.receive("n2", reject(term, 2, sequence=second.sequence, prev=3))
    assert desk.sent_of_type(Lost) == []
    desk.tick()
    [again] = carrying(desk)
    assert (again.prev_index, len(again.entries)) == (3, 1)


# ---- reads ----------------------------------------------------------------------------------------------


def test_read_waits_for_quorum_of_later_round(desk):
    """H9."""
    term = desk.become_leader()
    ticket = desk.node.start_read()
    desk.receive("n2", ack(term, 2))
    assert desk.node.reads.take() == []
    assert desk.node._needs_tick
    desk.tick()
    [message] = appends(desk)
    desk.receive("n3", ack(term, 2, round_=message.round - 1))
    assert desk.node.reads.take() == []
    desk.receive("n3", ack(term, 2, round_=message.round))
    assert desk.node.reads.take() == [ReadResult(ticket, 2)]
    assert desk.node.reads.take() == []


def test_read_ignores_round_in_progress(desk):
    term = desk.become_leader()
    first = desk.node.start_read()
    desk.tick()
    round_ = appends(desk)[-1].round
    second = desk.node.start_read()
    desk.receive("n2", ack(term, 2, round_=round_))
    assert desk.node.reads.take() == [ReadResult(first, 2)]
    desk.tick()
    desk.receive("n2", ack(term, 2, round_=appends(desk)[-1].round))
    assert desk.node.reads.take() == [ReadResult(second, 2)]


@pytest.mark.parametrize("size", [5, 7])
def test_a_read_needs_a_majority(size):
    desk = ScriptedPeers(size=size)
    term = desk.become_leader()
    ticket = desk.node.start_read()
    desk.tick()
    round_ = appends(desk)[-1].round
    for peer in desk.peers[: size // 2 - 1]:
        desk.receive(peer, *[ack(term, 2, round_=round_)] * 5)
    desk.receive(desk.peers[-1], ack(term - 1, 2, round_=round_))
    desk.receive("n99", ack(term, 2, round_=round_))
    assert desk.node.reads.take() == []
    desk.receive(desk.peers[-2], ack(term, 2, round_=round_))
    assert desk.node.reads.take() == [ReadResult(ticket, 2)]


def test_reads_fail_on_step_down(desk):
    term = desk.become_leader()
    ticket = desk.node.start_read()
    desk.tick()
    desk.receive("n3", Stale(term + 1))
    assert desk.node.reads.take() == [ReadResult(ticket, None)]


def test_rounds_from_earlier_term_confirm_no_reads(desk):
    first = desk.become_leader()
    desk.node.start_read()
    desk.tick()
    old_round = appends(desk)[-1].round
    desk.receive("n3", Stale(first + 1))
    desk.node.reads.take()
    desk.become_leader()
    desk.node.start_read()
    desk.tick()
    desk.receive("n2", ack(first, 2, round_=old_round))
    assert desk.node.reads.take() == []


def test_single_node_confirms_reads_immediately():
    desk = ScriptedPeers(size=1)
    desk.tick()
    desk.sync()
    desk.tick()
    ticket = desk.node.start_read()
    assert desk.node.reads.take() == [ReadResult(ticket, 2)]


def test_clock_offsets_are_measured(desk):
    term = desk.become_leader()
    desk.receive("n2", Ack(term, 1, 0, 9_000_000, 2))
    assert desk.node._peer_clocks_ms["n2"] == 9_000_000 - round(desk.now_s * 1000)


def test_duplicate_vote_does_not_restart_leadership(desk):
    term = desk.become_leader()
    desk.receive("n2", Vote(term))
    desk.receive("n3", Vote(term))
    assert desk.journal.last_index == 2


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
