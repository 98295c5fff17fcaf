"""Tests for replacing a member's data directory. See also tests/simulation/cluster/test_lost_disks.py."""

import pytest

from tests.unit.raft.rig import open_test_journal
from tests.unit.raft.scripted_peers import ScriptedPeers
from tq.errors import Backpressure, InvalidRequest
from tq.raft.log import voter_lists
from tq.raft.log.damage_messages import describe_replaced_directory
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import MemberRecord, MembershipList
from tq.raft.membership.changes import Membership
from tq.raft.messages import Ack, PreVoteReply, Vote, encode
from tq.sim.disk import SimDisk

OLD = {name: name.encode() * 8 for name in ("n1", "n2", "n3")}
NEW = b"n" * 16


def voting_on(journal: Journal) -> Membership:
    return Membership("n1", ("n1", "n2", "n3"), journal, OLD)


@pytest.fixture
def journal() -> Journal:
    journal = open_test_journal(SimDisk())
    journal.set_term(1, "n1")
    return journal


def append(journal: Journal, payload: bytes) -> int:
    journal.append(payload, journal.last_index + 1, 1)
    journal.sync()
    return journal.last_index


def test_list_with_incarnations_round_trips():
    admitted = {"a": MemberRecord(b"a" * 16, 0), "b": MemberRecord(NEW, 3)}
    payload = voter_lists.encode(["a"], admitted, "b")
    assert voter_lists.decode(payload, 9) == MembershipList(9, ("a",), {**admitted, "b": MemberRecord(NEW, 9)})
    assert voter_lists.decode(payload, 9).rejoining == ["b"]
    voters = MembershipList(7, ("a", "b"), admitted)
    assert voter_lists.unpack(voter_lists.pack(voters)) == voters
    for record in (b"short", [b"short", 0], [NEW, 10], [NEW, -1], [NEW, "x"], [NEW]):
        with pytest.raises(ValueError):
            voter_lists.decode(b"\x01\xff" + voter_lists.cbor.dumps([["a"], {"b": record}]), 9)


def next_list(voting: Membership, committed_index: int, *, waits: bool) -> bytes | None:
    step = voting.plan_next_change(
        committed_index, has_queued_change=waits, is_ready=lambda _: False, is_unavailable=lambda _: False
    )
    return None if step is None else voter_lists.encode(step.voters, step.records)


def test_replacement_takes_two_sequential_lists(journal):
    voting = voting_on(journal)
    assert next_list(voting, 1, waits=False) is None
    first = append(journal, voting.encode_replacement("n2", NEW, 1, has_queued_change=False))
    assert not voting.is_current
    voting.reload()
    assert (voting.voters, voting.rejoining, voting.records["n2"]) == (("n1", "n3"), ["n2"], MemberRecord(NEW, first))
    assert next_list(voting, first - 1, waits=False) is None
    assert next_list(voting, first, waits=True) is None
    with pytest.raises(Backpressure):
        voting.encode_replacement("n3", NEW, first, has_queued_change=False)
    with pytest.raises(Backpressure):
        voting.encode_voter_change(["n1"], first, has_queued_change=False)
    payload = next_list(voting, first, waits=False)
    assert payload is not None
    append(journal, payload)
    assert not voting.is_current
    voting.reload()
    assert (voting.voters, voting.rejoining, voting.records["n2"]) == (("n1", "n2", "n3"), [], MemberRecord(NEW, first))
    journal.truncate_from(first)
    assert not voting.is_current
    voting.reload()
    assert voting.records["n2"] == MemberRecord(OLD["n2"], 0)


@pytest.mark.parametrize(("name", "reason"), [("n1", "running leader"), ("n9", "members n1, n2, n3"), ("", "one of")])
def test_invalid_replacement_is_rejected(journal, name, reason):
    with pytest.raises(InvalidRequest, match=reason):
        voting_on(journal).encode_replacement(name, NEW, 1, has_queued_change=False)


def test_two_node_cluster_cannot_replace_member(journal):
    voting = Membership("n1", ("n1", "n2"), journal, {id: OLD[id] for id in ("n1", "n2")})
    with pytest.raises(InvalidRequest, match="at least 3 voters"):
        voting.encode_replacement("n2", NEW, 1, has_queued_change=False)


def test_added_member_is_identified_by_incarnation(journal):
    voting = voting_on(journal)
    with pytest.raises(InvalidRequest, match=r"incarnation.*n4"):
        voting.encode_voter_change(["n1", "n2", "n3", "n4"], 1, has_queued_change=False)
    index = append(
        journal, voting.encode_voter_change(["n1", "n2", "n3", "n4"], 1, has_queued_change=False, incarnation=NEW)
    )
    voting.reload()
    assert voting.records["n4"] == MemberRecord(NEW, index)
    append(journal, voting.encode_voter_change(["n1", "n2", "n3"], index, has_queued_change=False))
    voting.reload()
    assert (voting.rejoining, sorted(voting.records)) == ([], ["n1", "n2", "n3"])


def test_cluster_allows_nine_members(journal):
    voting = voting_on(journal)
    for number in range(4, 10):
        index = append(
            journal, voting.encode_addition(f"n{number}", NEW, (), {}, journal.last_index, has_queued_change=False)
        )
        voting.reload()
    with pytest.raises(InvalidRequest, match=r"n10.*9 members.*`tq cluster remove"):
        voting.encode_addition("n10", NEW, (), {}, index, has_queued_change=False)


def test_only_current_incarnation_counts_for_quorum(journal):
    voting = voting_on(journal)
    assert voting.is_counted("n2", OLD["n2"])
    assert not voting.is_counted("n2", NEW)
    assert not voting.is_counted("n2", None)
    assert not voting.is_counted("n1", OLD["n1"])
    first = append(journal, voting.encode_replacement("n2", NEW, 1, has_queued_change=False))
    voting.reload()
    assert not voting.is_counted("n2", OLD["n2"])
    assert not voting.is_counted("n2", NEW)
    append(journal, next_list(voting, first, waits=False) or b"")
    voting.reload()
    assert voting.is_counted("n2", NEW)
    assert not voting.is_counted("n2", OLD["n2"])


def test_only_committed_list_excludes_incarnation(journal):
    voting = voting_on(journal)
    old = OLD["n2"]
    assert voting.check_incarnation("n2", old, 0, 1) is None
    assert voting.check_incarnation("n2", NEW, 0, 1) == describe_replaced_directory("n2")
    assert voting.check_incarnation("n2", NEW, 5, 1) is None, "a later entry may admit it"
    assert voting.check_incarnation("n9", NEW, 0, 1) is None
    first = append(journal, voting.encode_replacement("n2", NEW, 1, has_queued_change=False))
    voting.reload()
    assert voting.check_incarnation("n2", old, 0, 1) is None, "the list may be cut away"
    assert voting.check_incarnation("n2", NEW, first, 1) is None
    assert f"(log entry {first})" in (voting.check_incarnation("n2", old, 0, first) or "")
    assert voting.check_incarnation("n2", NEW, first, first) is None
    assert voting.check_incarnation("n2", b"x" * 16, first, first) is not None


def test_restored_cluster_distinguishes_lost_from_rebuilt_directory(journal):
    """In a restored cluster, the list has an admission index for every node."""
    first_index = append(journal, voter_lists.encode(OLD, {id: MemberRecord(disk, 1) for id, disk in OLD.items()}))
    voting = voting_on(journal)
    assert voting.check_incarnation("n2", NEW, 0, first_index) == describe_replaced_directory("n2")
    append(journal, voting.encode_replacement("n2", NEW, first_index, has_queued_change=False))
    voting.reload()
    assert "was rebuilt on another data directory" in (
        voting.check_incarnation("n2", OLD["n2"], 0, journal.last_index) or ""
    )


def test_replies_from_other_incarnation_are_dropped():
    harness = ScriptedPeers(initial_members=OLD)
    notifications: list[int] = []
    harness.node.membership.on_change = lambda: notifications.append(harness.node.commit_queue.commit_index)
    for answer in (Vote(1), Ack(1, 1, 1, 0, 1), PreVoteReply(1, 1, True)):
        harness.node.receive("n2", encode(answer), NEW)
    assert harness.node.ignored_messages == 3
    harness.node.receive("n2", encode(Vote(1)), OLD["n2"])
    assert (harness.node.ignored_messages, notifications) == (3, [])


def test_last_member_cannot_be_removed(journal):
    voting = Membership("n1", ("n1",), journal, {"n1": OLD["n1"]})
    with pytest.raises(InvalidRequest, match="cannot remove n1: it is the only node"):
        voting.encode_removal("n1", 1, has_queued_change=False)
