import pytest

from tests.unit.raft.rig import depose, open_node
from tq import limits
from tq.errors import InternalError, InvalidRequest, NotLeader, Unsupported
from tq.raft.node import Node, RoleChange
from tq.raft.pysyncobj_adapter import Role
from tq.sim.disk import SimDisk


@pytest.fixture
def node() -> Node:
    return open_node(SimDisk())


@pytest.fixture
def leader(node) -> Node:
    node.tick()
    sync(node)
    node.tick()
    assert node.role is Role.LEADER
    node.take_role_changes()
    return node


def sync(node: Node) -> None:
    node.journal.sync()
    node.on_synced()


def test_single_node_reports_leadership_after_first_sync(node):
    assert node._needs_tick
    node.tick()
    assert (node.role, node.term, node.commit_queue.commit_index) == (Role.CANDIDATE, 1, 1)
    assert node.journal.needs_sync
    with pytest.raises(NotLeader):
        node.propose(b"x")
    assert node._syncobj.commit_index == 2  # SyncObj counts itself; the node does not
    sync(node)
    assert (node.role, node.leader_id, node.commit_queue.commit_index) == (Role.LEADER, "n1", 2)
    assert node.take_role_changes() == [RoleChange(Role.CANDIDATE, 1, None), RoleChange(Role.LEADER, 1, "n1")]
    assert node.take_role_changes() == []
    assert not node._needs_tick


def test_no_tick_while_entries_are_unsynced(leader):
    """PySyncObj would count the unsynced entry as committed."""
    leader.propose(b"x")
    leader.tick()
    assert (leader.journal.last_index, leader.commit_queue.commit_index) == (3, 2)
    assert not leader.can_tick
    with pytest.raises(InternalError, match="must not tick before its log is synced"):
        leader.tick()
    job = leader.journal.begin_sync()
    assert not leader.can_tick
    job.run()
    leader.on_synced()
    assert leader.commit_queue.commit_index == 2
    leader.journal.end_sync(job, None)
    leader.on_synced()
    assert leader.can_tick
    leader.tick()
    assert leader.commit_queue.commit_index == 3


def test_no_election_while_entries_are_unsynced(node):
    node.journal.set_term(4, None)
    with pytest.raises(InternalError, match="must not tick"):
        node.tick()


def test_proposals_get_the_term_and_index_they_are_committed_at(leader):
    places = [leader.propose(b"a"), leader.propose(b"b"), leader.propose(b"c")]
    assert places == [(1, 3), (1, 4), (1, 5)]
    leader.tick()
    assert leader.propose(b"d") == (1, 6)
    sync(leader)
    leader.tick()
    assert leader.commit_queue.commit_index == 5
    assert [leader.journal.read_payload(index) for index in (3, 4, 5)] == [b"\x01a", b"\x01b", b"\x01c"]
    sync(leader)
    leader.tick()
    assert leader.commit_queue.commit_index == 6


def test_queued_proposals_do_not_survive_step_down(leader):
    leader.propose(b"in the log")
    leader.tick()
    leader.propose(b"waiting")
    depose(leader, term=7)
    sync(leader)
    assert (leader.role, leader.term, leader.leader_id) == (Role.FOLLOWER, 7, None)
    with pytest.raises(NotLeader):
        leader.propose(b"x")
    leader.tick()
    sync(leader)
    leader.tick()
    assert (leader.role, leader.term, leader.commit_queue.commit_index) == (Role.LEADER, 8, 4)
    assert [change.term for change in leader.take_role_changes()] == [7, 8, 8]
    assert leader.propose(b"y") == (8, 5)


@pytest.mark.parametrize("size", [0, limits.ENTRY_BYTES_MAX + 1])
def test_entry_size_is_limited(leader, size):
    with pytest.raises(InvalidRequest):
        leader.propose(bytes(size))


def test_non_member_messages_are_dropped(leader):
    """This node is the only member, so it ignores all votes, appends and admin messages."""
    for message in (b"", b"\x80", b'{"type": "response_vote"}'):
        leader.receive("n9", message)
    leader.tick()
    assert (leader.ignored_messages, leader.role, leader.term) == (3, Role.LEADER, 1)
    assert leader.take_messages() == []


def test_cluster_size_is_limited():
    with pytest.raises(Unsupported, match="at most 7"):
        open_node(SimDisk(), peers=[f"n{number}" for number in range(2, 9)])
    open_node(SimDisk(), peers=["n1"])


def test_decreasing_commit_index_is_fatal(leader):
    leader.commit_queue.commit_index += 1
    with pytest.raises(InternalError, match="commit index decreased"):
        leader.on_synced()
