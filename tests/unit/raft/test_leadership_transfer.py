"""Tests that leadership transfer loses no entries and leaves no proposal pending."""

import pytest

from tests.simulation.cluster.group import SimGroup
from tests.unit.raft.scripted_peers import ScriptedPeers, ack
from tq.errors import Backpressure, InvalidRequest, NotLeader
from tq.raft.messages import Stale, TimeoutNow
from tq.raft.pysyncobj_adapter import Role


@pytest.fixture
def harness() -> ScriptedPeers:
    return ScriptedPeers()


def test_transfer_pauses_proposals_until_target_catches_up(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    assert harness.node.transfer_leadership("n2") == "n2"
    with pytest.raises(Backpressure, match="transferred to n2"):
        harness.node.propose(b"b")
    harness.sync()
    harness.receive("n3", ack(term, 3))
    harness.tick()
    assert harness.sent_of_type(TimeoutNow) == []
    harness.receive("n2", ack(term, 3))
    harness.tick()
    assert harness.sent_of_type(TimeoutNow) == [("n2", TimeoutNow(term))]
    harness.tick()
    assert harness.sent_of_type(TimeoutNow) == []
    harness.receive("n2", Stale(term + 1))
    assert (harness.syncobj_role, harness.node.transfer_target) == (Role.FOLLOWER, None)


def test_transfer_waits_for_unsynced_entries(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    harness.node.transfer_leadership("n2")
    harness.receive("n2", ack(term, 3))
    harness.tick()
    assert harness.sent_of_type(TimeoutNow) == []
    harness.sync()
    harness.tick()
    assert harness.sent_of_type(TimeoutNow) == [("n2", TimeoutNow(term))]


def test_leader_resumes_after_transfer_timeout(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    harness.node.transfer_leadership("n2")
    for _ in range(13):
        harness.receive("n3", ack(term, 3))
        harness.wait(0.1)
    assert harness.node.transfer_target is None
    harness.propose(b"b")
    harness.receive("n2", ack(term, 4))
    harness.tick()
    assert harness.sent_of_type(TimeoutNow) == []


def test_default_target_has_longest_log(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    harness.receive("n3", ack(term, 3))
    assert harness.node.transfer_leadership(None) == "n3"


def test_best_of_given_targets_is_chosen(harness):
    term = harness.become_leader()
    harness.propose(b"a")
    harness.receive("n3", ack(term, 3))
    assert harness.node.transfer_leadership(None, ["n2"]) == "n2"
    assert harness.node.transfer_leadership(None, ["n2", "n3"]) == "n3"


def test_impossible_transfer_is_rejected(harness):
    with pytest.raises(NotLeader):
        harness.node.transfer_leadership("n2")
    harness.become_leader()
    for target in ("n1", "n9", ""):
        with pytest.raises(InvalidRequest, match=r"other voters.*n2, n3"):
            harness.node.transfer_leadership(target)
    alone = ScriptedPeers(size=1)
    alone.tick()
    alone.sync()
    alone.tick()
    with pytest.raises(InvalidRequest):
        alone.node.transfer_leadership(None)


@pytest.mark.parametrize("size", [3, 5, 7])
def test_transfer_under_load_loses_no_entries(size):
    group = SimGroup(2, size)
    group.start_all()
    old = group.elect()
    for number in range(20):
        group.propose(old, b"%d" % number)
    target = group.node(old).transfer_leadership()
    group.members[old].wake_ms = group.now_ms
    duration_ms = group.run_until(lambda: group.leader() == target, 2_000, "the new leader")
    assert duration_ms < 60  # no election timeout elapsed
    assert len(group.leaders.by_term) == 2
    group.finish()
    assert [entry.data for entry in group.committed.entries.values() if entry.data][:20] == [
        b"%d" % n for n in range(20)
    ]
