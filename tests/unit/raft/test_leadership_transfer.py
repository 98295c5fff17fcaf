"""Tests that leadership transfer loses no entries and leaves no proposal pending."""

from __future__ import annotations

import pytest

from tests.simulation.cluster.group import SimGroup
from tests.unit.raft.scripted_peers import ScriptedPeers, ack
from tq.errors import Backpressure, InvalidRequest, NotLeader
from tq.raft.messages import Stale, TimeoutNow
from tq.raft.pysyncobj_adapter import Role


@pytest.fixture
def desk() -> ScriptedPeers:
    return ScriptedPeers()


def test_transfer_pauses_proposals_until_target_catches_up(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    assert desk.node.transfer_leadership("n2") == "n2"
    with pytest.raises(Backpressure, match="transferred to n2"):
        desk.node.propose(b"b")
    desk.sync()
    desk.receive("n3", ack(term, 3))
    desk.tick()
    assert desk.sent_of_type(TimeoutNow) == []
    desk.receive("n2", ack(term, 3))
    desk.tick()
    assert desk.sent_of_type(TimeoutNow) == [("n2", TimeoutNow(term))]
    desk.tick()
    assert desk.sent_of_type(TimeoutNow) == []
    desk.receive("n2", Stale(term + 1))
    assert (desk.syncobj_role, desk.node.transfer_target) == (Role.FOLLOWER, None)


def test_transfer_waits_for_unsynced_entries(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.node.transfer_leadership("n2")
    desk.receive("n2", ack(term, 3))
    desk.tick()
    assert desk.sent_of_type(TimeoutNow) == []
    desk.sync()
    desk.tick()
    assert desk.sent_of_type(TimeoutNow) == [("n2", TimeoutNow(term))]


def test_leader_resumes_after_transfer_timeout(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.sync()
    desk.node.transfer_leadership("n2")
    for _ in range(13):
        desk.receive("n3", ack(term, 3))
        desk.wait(0.1)
    assert desk.node.transfer_target is None
    desk.propose(b"b")
    desk.receive("n2", ack(term, 4))
    desk.tick()
    assert desk.sent_of_type(TimeoutNow) == []


def test_default_target_has_longest_log(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.receive("n3", ack(term, 3))
    assert desk.node.transfer_leadership(None) == "n3"


def test_best_of_given_targets_is_chosen(desk):
    term = desk.become_leader()
    desk.propose(b"a")
    desk.receive("n3", ack(term, 3))
    assert desk.node.transfer_leadership(None, ["n2"]) == "n2"
    assert desk.node.transfer_leadership(None, ["n2", "n3"]) == "n3"


def test_impossible_transfer_is_rejected(desk):
    with pytest.raises(NotLeader):
        desk.node.transfer_leadership("n2")
    desk.become_leader()
    for target in ("n1", "n9", ""):
        with pytest.raises(InvalidRequest, match=r"other voters.*n2, n3"):
            desk.node.transfer_leadership(target)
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
    took_ms = group.run_until(lambda: group.leader() == target, 2_000, "the new leader")
    assert took_ms < 60  # no time-out was waited for
    assert len(group.leaders.by_term) == 2
    group.finish()
    assert [entry.data for entry in group.committed.entries.values() if entry.data][:20] == [
        b"%d" % n for n in range(20)
    ]
