"""Tests for a follower, with a scripted leader: syncing, truncation, the commit index, rejections and terms."""

import pytest

from tests.unit.raft.scripted_peers import ScriptedPeers, ack, append, make_entries, reject
from tq.errors import DataDamaged, InternalError, ProtocolError
from tq.raft.log.records import RawEntry
from tq.raft.messages import Ack, Append, Lost, Reject, RequestVote, Stale, TimeoutNow, Vote
from tq.raft.node import RoleChange
from tq.raft.pysyncobj_adapter import Role


@pytest.fixture
def harness() -> ScriptedPeers:
    return ScriptedPeers()


def entry(harness: ScriptedPeers, index: int) -> RawEntry:
    return (harness.journal.read_payload(index), index, harness.journal.term_at(index))


def test_append_is_acknowledged_only_after_sync(harness):
    """Unmodified PySyncObj never syncs, so a power loss could remove acknowledged entries."""
    harness.replicate(1, 1, 1)
    assert [message for _, message in harness.sent() if message.matched_index > 0] == []
    assert harness.log == [1, 1, 1]
    harness.sync()
    assert harness.only_sent(Ack).matched_index == 4
    assert harness.sent() == []


def test_heartbeat_reply_is_sent_before_sync(harness):
    harness.replicate(1)
    harness.sync()
    harness.sent()
    harness.replicate(1)
    harness.journal.begin_sync()  # a slow disk
    harness.sent()
    for at in range(3):
        harness.receive("n2", append(1, harness.journal.last_index, 1, sequence=10 + at, round_=at + 1))
        answer = harness.only_sent(Ack)
        assert (answer.matched_index, answer.sequence, answer.round) == (2, 10 + at, at + 1)
        harness.replicate(1)
        assert harness.sent() == []  # The follower does not repeat its reply so soon.
        harness.now_s += 0.08
        harness.replicate(1)
        assert harness.only_sent(Ack).matched_index == 2


def test_no_acknowledgement_before_term_is_synced(harness):
    """Otherwise the node could forget the term and vote in it again, which could elect a second leader."""
    harness.receive("n2", append(5, 1, 0))
    assert harness.only_sent(Ack).matched_index == 0
    harness.sync()
    assert harness.only_sent(Ack).matched_index == 1


def test_synced_part_of_batch_is_acknowledged(harness):
    harness.replicate(1, 1)
    job = harness.journal.begin_sync()
    harness.replicate(1)
    job.run()
    harness.journal.end_sync(job, None)
    harness.node.on_synced()
    assert [message.matched_index for _, message in harness.sent_of_type(Ack)][-1] == 3
    harness.sync()
    assert harness.only_sent(Ack).matched_index == 4


@pytest.mark.parametrize("again", [(2, 2), (2, 3), (3, 2)], ids=["the same", "a shorter one", "from the middle"])
def test_duplicate_batch_truncates_nothing(harness, again):
    """Unmodified PySyncObj truncates after the batch's previous entry, losing acknowledged entries."""
    harness.replicate(1, 1, 1, 1)
    harness.sync()
    first, count = again
    harness.receive("n2", append(1, first - 1, harness.journal.term_at(first - 1), make_entries(first, *[1] * count)))
    assert (harness.journal.last_index, harness.journal.durable_index) == (5, 5)
    assert not harness.journal.needs_sync
    assert harness.sent()[-1][1].matched_index == 5


def test_late_heartbeat_truncates_nothing(harness):
    harness.replicate(1, 1, 1)
    harness.sync()
    harness.receive("n2", append(1, 2, 1))
    assert harness.journal.last_index == 4


def test_truncation_starts_at_first_conflict(harness):
    harness.replicate(1, 1, 1, 1)
    harness.sync()
    harness.receive("n3", append(2, 2, 1, make_entries(3, 1, 2)))
    assert harness.log == [1, 1, 2]
    assert harness.journal.durable_index == 3


def test_commit_index_is_capped_at_match_index(harness):
    """A heartbeat's commit index must not commit a tail left by an earlier leader."""
    harness.replicate(1, 1, 1)
    harness.sync()
    harness.receive("n3", append(2, 1, 0, commit=4))
    assert harness.node.commit_queue.commit_index == 1
    harness.receive("n3", append(2, 2, 1, commit=4))
    assert harness.node.commit_queue.commit_index == 2
    harness.receive("n3", append(2, 9, 2, commit=9))
    assert harness.node.commit_queue.commit_index == 2
    assert harness.log == [1, 1, 1]


def test_entries_are_applied_only_after_local_sync(harness):
    harness.replicate(1, 1, commit=3)
    assert harness.node.commit_queue.commit_index == 1
    harness.sync()
    assert harness.node.commit_queue.commit_index == 3


def test_conflict_with_committed_entry_is_fatal(harness):
    harness.replicate(1, 1, commit=3)
    harness.sync()
    with pytest.raises(InternalError, match="contradicts"):
        harness.receive("n3", append(2, 1, 0, make_entries(2, 2)))
    assert harness.log == [1, 1]


def test_conflict_with_matched_entry_is_fatal(harness):
    harness.replicate(1, 1)
    harness.sync()
    with pytest.raises(InternalError, match="contradicts"):
        harness.receive("n2", append(1, 2, 0, make_entries(3, 1)))
    harness = ScriptedPeers()
    harness.replicate(1, 1, term=2)
    with pytest.raises(InternalError, match="contradicts"):
        harness.receive("n2", append(2, 2, 1, make_entries(3, 2)))


def test_rejection_includes_next_index(harness):
    """Recovery takes one round trip for any tail."""
    harness.replicate(*[1] * 5, commit=3)
    harness.replicate(*[2] * 30, leader="n3", term=2, commit=3)
    harness.sync()
    harness.sent()
    harness.receive("n2", append(3, 60, 3, sequence=7))
    answer = harness.only_sent(Reject)
    assert (answer.matched_index, answer.sequence, answer.prev_index) == (3, 7, 60)
    harness.receive("n2", append(3, 20, 3, sequence=8))
    assert harness.only_sent(Reject).matched_index == 3
    harness.receive("n2", append(3, 3, 1, make_entries(4, 1, 3, 3), sequence=9))
    assert harness.log == [1, 1, 1, 3, 3]


def test_truncation_waits_for_running_sync(harness):
    harness.replicate(1, 1, 1)
    job = harness.journal.begin_sync()
    harness.receive("n3", append(2, 2, 1, make_entries(3, 2)))
    assert harness.log == [1, 1, 1]
    job.run()
    harness.journal.end_sync(job, None)
    harness.node.on_synced()
    assert harness.log == [1, 2]
    harness.sync()
    assert harness.sent_of_type(Ack)[-1][1].matched_index == 3


def test_deferred_truncation_is_dropped_after_term_change(harness):
    harness.replicate(1, 1, 1)
    job = harness.journal.begin_sync()
    harness.receive("n3", append(2, 2, 1, make_entries(3, 2)))
    harness.receive("n2", append(3, 4, 1, make_entries(5, 3)))
    job.run()
    harness.journal.end_sync(job, None)
    harness.node.on_synced()
    assert harness.log == [1, 1, 1, 3]


def test_acknowledgement_is_dropped_after_term_change(harness):
    """An acknowledgement is never relabeled with a newer term."""
    harness.replicate(1, 1)
    harness.sent()
    harness.receive("n3", append(2, 9, 2))
    assert harness.only_sent(Reject).term == 2
    harness.sync()
    assert [message for _, message in harness.sent() if isinstance(message, Ack)] == []


def test_match_index_is_reset_by_restart(harness):
    harness.replicate(1, 1, 1)
    harness.sync()
    harness.disk.crash()
    again = ScriptedPeers(disk=harness.disk)
    again.receive("n2", append(1, 1, 0, commit=4))
    assert again.node.commit_queue.commit_index == 1
    assert again.only_sent(Ack).matched_index == 1
    again.receive("n2", append(1, 4, 1, commit=4))
    assert again.node.commit_queue.commit_index == 4


def test_follower_reports_leader(harness):
    harness.replicate(1)
    assert harness.node.take_role_changes()[-1] == RoleChange(Role.FOLLOWER, 1, "n2")
    harness.start_prevote()
    assert harness.node.leader_id is None
    harness.replicate(1)
    assert harness.node.leader_id == "n2"
    harness.receive("n3", append(4, 9, 2))
    assert (harness.node.term, harness.node.leader_id) == (4, "n3")


@pytest.mark.parametrize(
    "message",
    [append(3, 1, 0, make_entries(2, 3)), RequestVote(3, 9, 3, False), RequestVote(3, 9, 3, True), TimeoutNow(3)],
    ids=lambda message: type(message).__name__,
)
def test_stale_request_gets_current_term(harness, message):
    harness.receive("n2", append(4, 1, 0))
    harness.sync()
    harness.sent()
    harness.now_s += 2
    harness.receive("n3", message)
    assert harness.only_sent(Stale) == Stale(4)
    assert (harness.journal.last_index, harness.journal.term, harness.journal.vote) == (1, 4, None)


@pytest.mark.parametrize(
    "message",
    [Ack(3, 1, 0, 0, 9), Reject(3, 1, 0, 0, 9, 9), Vote(3), Stale(3), Lost(3, 9)],
    ids=lambda message: type(message).__name__,
)
def test_stale_reply_is_dropped(harness, message):
    harness.receive("n2", append(4, 1, 0))
    harness.sent()
    harness.receive("n3", message)
    assert harness.sent() == []
    assert harness.node.term == 4


@pytest.mark.parametrize(
    "message",
    [Ack(9, 1, 0, 0, 9), Reject(9, 1, 0, 0, 9, 9), Vote(9), Stale(9), Lost(9, 9), TimeoutNow(9), append(9, 5, 5)],
    ids=lambda message: type(message).__name__,
)
def test_higher_term_makes_leader_step_down(harness, message):
    harness.become_leader()
    harness.receive("n3", message)
    assert (harness.syncobj_role, harness.node.role, harness.node.term) == (Role.FOLLOWER, Role.FOLLOWER, 9)


def test_two_leaders_in_one_term_are_fatal(harness):
    harness.replicate(1)
    with pytest.raises(InternalError, match=r"election safety.*n3.*n2.*term 1"):
        harness.receive("n3", append(1, 1, 0))
    harness = ScriptedPeers()
    term = harness.become_leader()
    with pytest.raises(InternalError, match=r"election safety.*this node"):
        harness.receive("n3", append(term, 1, 0))


def test_entry_term_above_leader_term_is_fatal(harness):
    with pytest.raises(InternalError):
        harness.receive("n2", append(3, 1, 0, make_entries(2, 4)))


def test_pickled_entry_is_rejected(harness):
    """PySyncObj would unpickle some types of entries, which lets the sender run code."""
    for first in (b"\x00", b"\x02", b"\x03", b""):
        with pytest.raises(ProtocolError):
            harness.receive("n2", Append(1, 1, 0, 0, 1, 0, 1, ((1, first + b"cos\nsystem\n"),)))
    assert (harness.journal.last_index, harness.node.term) == (1, 0)


def test_loss_of_acknowledged_entries_is_fatal(harness):
    harness.replicate(1, commit=1)
    harness.receive("n2", Lost(1, 2))
    with pytest.raises(DataDamaged, match="lost log entries"):
        harness.receive("n2", Lost(1, 3))


def test_only_voter_replies_count(harness):
    """A leader that is not in the local log yet is followed, because it may have been added since."""
    term = harness.become_leader()
    for message in (ack(term, 2), reject(term, 1, sequence=9, prev=9), Vote(term)):
        harness.receive("n9", message)
    assert harness.node.ignored_messages == 3
    harness.receive("n9", append(9, 1, 0))
    assert (harness.node.ignored_messages, harness.node.term, harness.node.leader_id) == (3, 9, "n9")
