"""Tests for follower hazards (H1, H2, H5, H14) and term handling, with a scripted leader."""

from __future__ import annotations

import pytest

from tests.unit.raft.scripted_peers import ScriptedPeers, ack, append, make_entries, reject
from tq.errors import DataDamaged, InternalError, ProtocolError
from tq.raft.log.records import RawEntry
from tq.raft.messages import Ack, Append, Lost, Reject, RequestVote, Stale, TimeoutNow, Vote
from tq.raft.node import RoleChange
from tq.raft.pysyncobj_adapter import Role


@pytest.fixture
def desk() -> ScriptedPeers:
    return ScriptedPeers()


def entry(desk: ScriptedPeers, index: int) -> RawEntry:
    return (desk.journal.read_payload(index), index, desk.journal.term_at(index))


def test_append_is_acknowledged_only_after_sync(desk):
    """H5."""
    desk.replicate(1, 1, 1)
    assert [message for _, message in desk.sent() if message.matched_index > 0] == []
    assert desk.log == [1, 1, 1]
    desk.sync()
    assert desk.only_sent(Ack).matched_index == 4
    assert desk.sent() == []


def test_heartbeat_reply_is_sent_before_sync(desk):
    desk.replicate(1)
    desk.sync()
    desk.sent()
    desk.replicate(1)
    desk.journal.begin_sync()  # a slow disk
    desk.sent()
    for at in range(3):
        desk.receive("n2", append(1, desk.journal.last_index, 1, sequence=10 + at, round_=at + 1))
        answer = desk.only_sent(Ack)
        assert (answer.matched_index, answer.sequence, answer.round) == (2, 10 + at, at + 1)
        desk.replicate(1)
        assert desk.sent() == []  # one is enough for a while
        desk.now_s += 0.08
        desk.replicate(1)
        assert desk.only_sent(Ack).matched_index == 2


def test_no_acknowledgement_before_term_is_synced(desk):
    """It could forget the term, vote again in it, and a second leader be elected."""
    desk.receive("n2", append(5, 1, 0))
    assert desk.only_sent(Ack).matched_index == 0
    desk.sync()
    assert desk.only_sent(Ack).matched_index == 1


def test_synced_part_of_batch_is_acknowledged(desk):
    desk.replicate(1, 1)
    job = desk.journal.begin_sync()
    desk.replicate(1)
    job.run()
    desk.journal.end_sync(job, None)
    desk.node.on_synced()
    assert [message.matched_index for _, message in desk.sent_of_type(Ack)][-1] == 3
    desk.sync()
    assert desk.only_sent(Ack).matched_index == 4


@pytest.mark.parametrize("again", [(2, 2), (2, 3), (3, 2)], ids=["the same", "a shorter one", "from the middle"])
def test_duplicate_batch_truncates_nothing(desk, again):
    """H2: unmodified PySyncObj truncates after the batch's previous entry, losing acknowledged entries."""
    desk.replicate(1, 1, 1, 1)
    desk.sync()
    first, count = again
    desk.receive("n2", append(1, first - 1, desk.journal.term_at(first - 1), make_entries(first, *[1] * count)))
    assert (desk.journal.last_index, desk.journal.durable_index) == (5, 5)
    assert not desk.journal.needs_sync
    assert desk.sent()[-1][1].matched_index == 5


def test_late_heartbeat_truncates_nothing(desk):
    desk.replicate(1, 1, 1)
    desk.sync()
    desk.receive("n2", append(1, 2, 1))
    assert desk.journal.last_index == 4


def test_truncation_starts_at_first_conflict(desk):
    desk.replicate(1, 1, 1, 1)
    desk.sync()
    desk.receive("n3", append(2, 2, 1, make_entries(3, 1, 2)))
    assert desk.log == [1, 1, 2]
    assert desk.journal.durable_index == 3


def test_commit_index_is_capped_at_match_index(desk):
    """H1: a heartbeat's commit index must not commit a tail left by an earlier leader."""
    desk.replicate(1, 1, 1)
    desk.sync()
    desk.receive("n3", append(2, 1, 0, commit=4))
    assert desk.node.commit_queue.commit_index == 1
    desk.receive("n3", append(2, 2, 1, commit=4))
    assert desk.node.commit_queue.commit_index == 2
    desk.receive("n3", append(2, 9, 2, commit=9))
    assert desk.node.commit_queue.commit_index == 2
    assert desk.log == [1, 1, 1]


def test_entries_are_applied_only_after_local_sync(desk):
    desk.replicate(1, 1, commit=3)
    assert desk.node.commit_queue.commit_index == 1
    desk.sync()
    assert desk.node.commit_queue.commit_index == 3


def test_conflict_with_committed_entry_is_fatal(desk):
    desk.replicate(1, 1, commit=3)
    desk.sync()
    with pytest.raises(InternalError, match="contradicts"):
        desk.receive("n3", append(2, 1, 0, make_entries(2, 2)))
    assert desk.log == [1, 1]


def test_conflict_with_matched_entry_is_fatal(desk):
    desk.replicate(1, 1)
    desk.sync()
    with pytest.raises(InternalError, match="contradicts"):
        desk.receive("n2", append(1, 2, 0, make_entries(3, 1)))
    desk = ScriptedPeers()
    desk.replicate(1, 1, term=2)
    with pytest.raises(InternalError, match="contradicts"):
        desk.receive("n2", append(2, 2, 1, make_entries(3, 2)))


def test_rejection_includes_next_index(desk):
    """H14: recovery takes one round trip for any tail."""
    desk.replicate(*[1] * 5, commit=3)
    desk.replicate(*[2] * 30, leader="n3", term=2, commit=3)
    desk.sync()
    desk.sent()
    desk.receive("n2", append(3, 60, 3, sequence=7))
    answer = desk.only_sent(Reject)
    assert (answer.matched_index, answer.sequence, answer.prev_index) == (3, 7, 60)
    desk.receive("n2", append(3, 20, 3, sequence=8))
    assert desk.only_sent(Reject).matched_index == 3
    desk.receive("n2", append(3, 3, 1, make_entries(4, 1, 3, 3), sequence=9))
    assert desk.log == [1, 1, 1, 3, 3]


def test_truncation_waits_for_running_sync(desk):
    desk.replicate(1, 1, 1)
    job = desk.journal.begin_sync()
    desk.receive("n3", append(2, 2, 1, make_entries(3, 2)))
    assert desk.log == [1, 1, 1]
    job.run()
    desk.journal.end_sync(job, None)
    desk.node.on_synced()
    assert desk.log == [1, 2]
    desk.sync()
    assert desk.sent_of_type(Ack)[-1][1].matched_index == 3


def test_deferred_truncation_is_dropped_after_term_change(desk):
    desk.replicate(1, 1, 1)
    job = desk.journal.begin_sync()
    desk.receive("n3", append(2, 2, 1, make_entries(3, 2)))
    desk.receive("n2", append(3, 4, 1, make_entries(5, 3)))
    job.run()
    desk.journal.end_sync(job, None)
    desk.node.on_synced()
    assert desk.log == [1, 1, 1, 3]


def test_acknowledgement_is_dropped_after_term_change(desk):
    """H3: an acknowledgement is never relabeled with a newer term."""
    desk.replicate(1, 1)
    desk.sent()
    desk.receive("n3", append(2, 9, 2))
    assert desk.only_sent(Reject).term == 2
    desk.sync()
    assert [message for _, message in desk.sent() if isinstance(message, Ack)] == []


def test_match_index_is_reset_by_restart(desk):
    desk.replicate(1, 1, 1)
    desk.sync()
    desk.disk.crash()
    again = ScriptedPeers(disk=desk.disk)
    again.receive("n2", append(1, 1, 0, commit=4))
    assert again.node.commit_queue.commit_index == 1
    assert again.only_sent(Ack).matched_index == 1
    again.receive("n2", append(1, 4, 1, commit=4))
    assert again.node.commit_queue.commit_index == 4


def test_follower_reports_leader(desk):
    desk.replicate(1)
    assert desk.node.take_role_changes()[-1] == RoleChange(Role.FOLLOWER, 1, "n2")
    desk.start_prevote()
    assert desk.node.leader_id is None
    desk.replicate(1)
    assert desk.node.leader_id == "n2"
    desk.receive("n3", append(4, 9, 2))
    assert (desk.node.term, desk.node.leader_id) == (4, "n3")


@pytest.mark.parametrize("message", [
    append(3, 1, 0, make_entries(2, 3)), RequestVote(3, 9, 3, False), RequestVote(3, 9, 3, True), TimeoutNow(3),
], ids=lambda message: type(message).__name__)  # fmt: skip
def test_stale_request_gets_current_term(desk, message):
    desk.receive("n2", append(4, 1, 0))
    desk.sync()
    desk.sent()
    desk.now_s += 2
    desk.receive("n3", message)
    assert desk.only_sent(Stale) == Stale(4)
    assert (desk.journal.last_index, desk.journal.term, desk.journal.vote) == (1, 4, None)


@pytest.mark.parametrize("message", [
    Ack(3, 1, 0, 0, 9), Reject(3, 1, 0, 0, 9, 9), Vote(3), Stale(3), Lost(3, 9),
], ids=lambda message: type(message).__name__)  # fmt: skip
def test_stale_reply_is_dropped(desk, message):
    desk.receive("n2", append(4, 1, 0))
    desk.sent()
    desk.receive("n3", message)
    assert desk.sent() == []
    assert desk.node.term == 4


@pytest.mark.parametrize("message", [
    Ack(9, 1, 0, 0, 9), Reject(9, 1, 0, 0, 9, 9), Vote(9), Stale(9), Lost(9, 9), TimeoutNow(9), append(9, 5, 5),
], ids=lambda message: type(message).__name__)  # fmt: skip
def test_higher_term_makes_leader_step_down(desk, message):
    desk.become_leader()
    desk.receive("n3", message)
    assert (desk.syncobj_role, desk.node.role, desk.node.term) == (Role.FOLLOWER, Role.FOLLOWER, 9)


def test_two_leaders_in_one_term_are_fatal(desk):
    desk.replicate(1)
    with pytest.raises(InternalError, match=r"election safety.*n3.*n2.*term 1"):
        desk.receive("n3", append(1, 1, 0))
    desk = ScriptedPeers()
    term = desk.become_leader()
    with pytest.raises(InternalError, match=r"election safety.*this node"):
        desk.receive("n3", append(term, 1, 0))


def test_entry_term_above_leader_term_is_fatal(desk):
    with pytest.raises(InternalError):
        desk.receive("n2", append(3, 1, 0, make_entries(2, 4)))


def test_pickled_entry_is_rejected(desk):
    """H7."""
    for first in (b"\x00", b"\x02", b"\x03", b""):
        with pytest.raises(ProtocolError):
            desk.receive("n2", Append(1, 1, 0, 0, 1, 0, 1, ((1, first + b"cos\nsystem\n"),)))
    assert (desk.journal.last_index, desk.node.term) == (1, 0)


def test_loss_of_acknowledged_entries_is_fatal(desk):
    desk.replicate(1, commit=1)
    desk.receive("n2", Lost(1, 2))
    with pytest.raises(DataDamaged, match="lost log entries"):
        desk.receive("n2", Lost(1, 3))


def test_only_voter_replies_count(desk):
    """H11: a leader that is not in the local log yet is followed, because it may have been added since."""
    term = desk.become_leader()
    for message in (ack(term, 2), reject(term, 1, sequence=9, prev=9), Vote(term)):
        desk.receive("n9", message)
    assert desk.node.ignored_messages == 3
    desk.receive("n9", append(9, 1, 0))
    assert (desk.node.ignored_messages, desk.node.term, desk.node.leader_id) == (3, 9, "n9")
