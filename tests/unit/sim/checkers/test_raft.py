"""Each Raft checker accepts correct behaviour and reports a violation."""

from collections.abc import Callable

import pytest

from tests.simulation.cluster.membership_checker import MembershipChecker
from tests.simulation.cluster.request_checker import RequestChecker
from tq.raft.commit_queue import Entry
from tq.raft.log.journal import Journal
from tq.raft.log.recovery import open_journal
from tq.raft.log.voter_lists import encode
from tq.raft.read_index import ReadResult
from tq.sim.checkers.raft import CommitChecker, ElectionChecker, LogMatchingChecker
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom


def journal_of(*entries: tuple[int, bytes]) -> Journal:
    journal = open_journal(SimDisk(), SeededRandom(1), applied_index=0)
    for index, (term, data) in enumerate(entries, 2):
        journal.append(b"\x01" + data, index, term)
    return journal


def test_one_leader_per_term():
    leaders = ElectionChecker()
    assert leaders.record_leader("a", 1)
    assert not leaders.record_leader("a", 1)
    assert leaders.record_leader("b", 2)
    with pytest.raises(InvariantViolation, match=r"a and b .* term 1"):
        leaders.record_leader("b", 1)


def test_logs_match():
    logs = LogMatchingChecker()
    logs.check_log("a", journal_of((1, b"x"), (1, b"y"), (3, b"z")))
    logs.check_log("b", journal_of((1, b"x"), (2, b"other")))
    logs.check_log("c", journal_of((1, b"x"), (1, b"y")))
    with pytest.raises(InvariantViolation, match="entry 3 of term 1"):
        logs.check_log("d", journal_of((1, b"x"), (1, b"not y")))
    with pytest.raises(InvariantViolation, match="entry 4 of term 3"):
        logs.check_log("e", journal_of((1, b"x"), (2, b"other"), (3, b"z")))


def test_log_is_rechecked_after_truncation():
    logs = LogMatchingChecker()
    journal = journal_of((1, b"x"), (1, b"y"))
    logs.check_log("a", journal)
    journal.truncate_from(3)
    journal.append(b"\x01new", 3, 2)
    logs.check_log("a", journal)
    with pytest.raises(InvariantViolation):
        logs.check_log("b", journal_of((1, b"x"), (2, b"not new")))


def test_committed_entries_are_the_same_everywhere_and_without_gaps():
    committed = CommitChecker()
    assert committed.record_commit("a", Entry(1, 0, b""))
    assert committed.record_commit("a", Entry(2, 1, b"x"))
    assert not committed.record_commit("b", Entry(2, 1, b"x"))
    with pytest.raises(InvariantViolation, match="conflicts with"):
        committed.record_commit("b", Entry(2, 2, b"x"))
    with pytest.raises(InvariantViolation, match="entry 3 was never committed"):
        committed.record_commit("b", Entry(4, 2, b"x"))


def test_leader_has_all_committed_entries():
    committed = CommitChecker()
    for entry in (Entry(1, 0, b""), Entry(2, 1, b"x"), Entry(3, 2, b"y")):
        committed.record_commit("a", entry)
    committed.check_new_leader("b", 3, journal_of((1, b"x"), (2, b"y"), (3, b"")))
    with pytest.raises(InvariantViolation, match="without entry 3"):
        committed.check_new_leader("b", 3, journal_of((1, b"x")))
    with pytest.raises(InvariantViolation, match="without entry 3"):
        committed.check_new_leader("b", 3, journal_of((1, b"x"), (1, b"y")))


def test_late_observed_leader_may_lack_later_commits():
    """The node won its election, but only learns that after another node has become the leader."""
    committed = CommitChecker()
    for entry in (Entry(1, 0, b""), Entry(2, 1, b"x"), Entry(3, 4, b"y")):
        committed.record_commit("a", entry)
    committed.check_new_leader("b", 3, journal_of((1, b"x")))
    with pytest.raises(InvariantViolation, match="without entry 3"):
        committed.check_new_leader("b", 5, journal_of((1, b"x")))


@pytest.mark.parametrize("voters", [1, 2, 3, 5, 7])
def test_commit_requires_synced_quorum(voters):
    committed = CommitChecker()
    names = [str(number) for number in range(voters)]
    committed.check_quorum(Entry(2, 1, b"x"), names[: voters // 2 + 1], voters)
    with pytest.raises(InvariantViolation, match="without a quorum"):
        committed.check_quorum(Entry(2, 1, b"x"), names[: voters // 2], voters)


def test_proposal_commits_at_its_assigned_index_or_not_at_all():
    requests = RequestChecker()
    for index in (2, 3):
        requests.on_proposal(1, index, b"%d" % index)
    with pytest.raises(InvariantViolation, match="which another proposal has"):
        requests.on_proposal(1, 3, b"other")
    requests.check({2: Entry(2, 1, b"2"), 3: Entry(3, 2, b"of a later leader")}, set())
    with pytest.raises(InvariantViolation, match="was promised index 3 in term 1"):
        requests.check({2: Entry(2, 1, b"2"), 3: Entry(3, 1, b"other")}, set())


def test_reads_are_not_stale():
    requests = RequestChecker()
    requests.on_read_started("a/1", 1, 7)
    requests.on_read_finished("a/1", ReadResult(1, 7))
    requests.on_read_started("a/1", 2, 7)
    requests.on_read_finished("a/1", ReadResult(2, None))
    assert requests.reads_answered == 1
    requests.on_read_started("a/1", 3, 7)
    with pytest.raises(InvariantViolation, match="answered at 6"):
        requests.on_read_finished("a/1", ReadResult(3, 6))


def lists_of(*entries: tuple[int, bytes], committed: int) -> Callable[[], None]:
    """Return a function that checks a leader whose log has these entries."""
    logs, journal = LogMatchingChecker(), open_journal(SimDisk(), SeededRandom(1), applied_index=0)
    for index, (term, payload) in enumerate(entries, 2):
        journal.append(payload, index, term)
    logs.check_log("a", journal)
    lists = MembershipChecker(logs, CommitChecker())
    return lambda: lists.check_log("a", journal, leads_term=journal.last_term, committed_index=committed)


def test_membership_changes_one_step_at_a_time():
    one, two, three = encode(["a"]), encode(["a", "b"]), encode(["a", "b", "c"])
    lists_of((1, one), (1, three), (1, three), (1, two), committed=4)()
    with pytest.raises(InvariantViolation, match="before the change in entry 2"):
        lists_of((1, one), (1, two), committed=1)()
    with pytest.raises(InvariantViolation, match="entry 3 changes more than one voter"):
        lists_of((1, three), (1, one), committed=2)()


def test_active_membership_is_last_in_log():
    logs, journal = LogMatchingChecker(), journal_of((1, b"x"))
    lists = MembershipChecker(logs, CommitChecker())
    journal.append(encode(["a", "b"]), 3, 1)
    logs.check_log("a", journal)
    lists.check_log("a", journal, leads_term=1, committed_index=2)
    journal.truncate_from(3)
    lists.check_log("a", journal, leads_term=0, committed_index=2)
    journal.membership.on_append(3, encode(["a", "b"]))  # Simulate a membership list that survived truncation.
    with pytest.raises(InvariantViolation, match=r"from entry 3, .* is entry 0"):
        lists.check_log("a", journal, leads_term=0, committed_index=2)
