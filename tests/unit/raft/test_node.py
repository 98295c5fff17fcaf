import pytest

from tests.simulation.cluster.group import SimGroup
from tests.unit.raft.rig import SEGMENT_BYTES, commit, open_leader, open_node, take_all
from tq import limits
from tq.errors import DataDamaged, InternalError, NotLeader, StorageFailed, Unsupported
from tq.raft.commit_queue import Entry
from tq.raft.log.sync import InlineSync, ThreadSync
from tq.raft.node import Node
from tq.raft.pysyncobj_adapter import Role
from tq.sim.clock import VirtualClock
from tq.sim.delayed_sync import DelayedSync
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom
from tq.system import RealClock, RealDisk, RealRandom


def test_election_and_commit_take_one_turn_each():
    node = open_node(SimDisk())
    assert (node.role, node.is_leader, node.leader_id, node.wait_ms()) == (Role.FOLLOWER, False, None, 0)
    with pytest.raises(NotLeader):
        node.propose(b"x")
    node.turn()
    assert (node.role, node.is_leader, node.leader_id, node.term) == (Role.LEADER, True, "n1", 1)
    assert node.wait_ms() == limits.RAFT_SINGLE_NODE_WAKE_MS
    assert take_all(node) == [Entry(1, 0, b""), Entry(2, 1, b"")]
    assert node.propose(b"a") == (1, 3)
    assert node.propose(b"b") == (1, 4)
    assert node.wait_ms() == 0
    node.turn()
    assert take_all(node) == [Entry(3, 1, b"a"), Entry(4, 1, b"b")]
    assert (node.last_index, node.journal.durable_index, node.commit_queue.commit_index) == (4, 4, 4)
    assert take_all(node) == []


def test_take_committed_respects_byte_limit():
    node = open_leader(SimDisk())
    for size in (10, 10, 10, 500, 10):
        node.propose(bytes(size))
    node.turn()
    taken = []
    while some := node.commit_queue.take(25):
        taken.append([len(entry.data) for entry in some])
    assert taken == [[10, 10], [10], [500], [10]]


def test_restart_resumes_after_applied_index():
    disk = SimDisk()
    commit(open_leader(disk), b"a", b"b", b"c")
    disk.crash()
    node = open_leader(disk, applied=5)
    assert (node.term, node.last_index) == (2, 6)
    disk.crash()
    node = open_node(disk, applied=3)
    node.turn()
    assert take_all(node) == [Entry(4, 1, b"b"), Entry(5, 1, b"c"), Entry(6, 2, b""), Entry(7, 3, b"")]


def test_leader_delivers_all_entries_before_reporting_role():
    """Synced entries with unknown commit status are committed before the node reports that it leads."""
    disk = SimDisk()
    commit(open_leader(disk), b"a", b"b")
    disk.crash()
    node = open_node(disk)
    assert node.commit_queue.commit_index < 4
    node.turn()
    assert node.is_leader
    assert [entry.data for entry in take_all(node)] == [b"", b"", b"a", b"b", b""]


def test_entry_is_delivered_once_even_if_apply_fails():
    """Neither the entry whose apply raised nor its predecessor is delivered again."""
    node = open_leader(SimDisk())
    node.propose(b"a")
    node.propose(b"b")
    node.turn()
    first = node.commit_queue.take(1)
    node.turn()
    assert [entry.data for entry in first + take_all(node)] == [b"a", b"b"]


def test_committed_entries_can_be_read_again():
    node = open_leader(SimDisk(), tail_bytes=0)
    commit(node, b"a", b"b", b"c")
    assert [entry.data for entry in node.commit_queue.read(3, 5)] == [b"a", b"b"]
    node.propose(b"d")
    with pytest.raises(InternalError, match="not committed"):
        node.commit_queue.read(3, 7)


def test_threaded_sync_delays_commit_without_blocking():
    late = DelayedSync()
    node = open_node(SimDisk(), sync=late)
    rings = []
    node.wake = lambda: rings.append(1)
    node.turn()
    assert late.in_flight
    assert node.role is Role.CANDIDATE
    assert (node.commit_queue.commit_index, node.journal.durable_index, node.last_index) == (1, 1, 2)
    node.turn()  # a harmless no-op
    assert node.wait_ms() > 0
    late.run()
    assert rings == [1]
    node.turn()
    assert node.is_leader
    node.propose(b"a")
    node.turn()
    node.propose(b"b")
    node.turn()
    assert [entry.data for entry in take_all(node)] == [b"", b""]
    assert (node.last_index, node.journal.durable_index) == (3, 2)
    late.run()
    assert [entry.data for entry in take_all(node)] == []  # the result is processed in the turn, not in the thread
    node.turn()
    assert [entry.data for entry in take_all(node)] == [b"a"]
    late.run()
    node.turn()
    assert [entry.data for entry in take_all(node)] == [b"b"]
    assert node.wait_ms() == limits.RAFT_SINGLE_NODE_WAKE_MS


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("fault", ["sync", "full"])
def test_a_failing_disk_stops_the_node_before_it_commits(late, fault):
    disk = SimDisk()
    sync = DelayedSync() if late else None
    node = open_node(disk, sync=sync)
    node.turn()
    if sync is not None:
        sync.run()
        node.turn()
    take_all(node)
    node.propose(bytes(SEGMENT_BYTES))  # too large for the preallocated space
    if fault == "sync":
        disk.fail_sync()
    else:
        disk.fill_after(10)
    if sync is not None:
        node.turn()
        sync.run()
    with pytest.raises(StorageFailed):
        node.turn()
    disk.fill_after(1 << 30)
    assert node.commit_queue.commit_index == 2
    steps = disk.steps
    for attempt in (node.turn, lambda: node.propose(b"b"), lambda: node.commit_queue.take(1), lambda: node.compact(1)):
        with pytest.raises(StorageFailed):
            attempt()
    assert disk.steps == steps
    node.close()


def test_a_bug_stops_the_node():
    node = open_leader(SimDisk())
    node.commit_queue.commit_index = 99
    with pytest.raises(InternalError):
        node.turn()
    with pytest.raises(InternalError, match="failed earlier"):
        node.turn()
    with pytest.raises(InternalError, match="failed earlier"):
        node.propose(b"x")


def test_restart_after_compaction():
    disk = SimDisk()
    node = open_leader(disk)
    for number in range(60):
        commit(node, b"%d" % number * 20)
    before = node.statistics()
    node.compact(50)
    after = node.statistics()
    assert after.journal_segments < before.journal_segments
    assert 1 < after.base_index <= 50
    commit(node, b"later")
    disk.crash()
    node = open_node(disk, applied=50)
    node.turn()
    assert node.is_leader
    assert [entry.index for entry in take_all(node)] == list(range(51, 65))
    disk.crash()
    with pytest.raises(DataDamaged):
        open_node(disk, applied=0)


def test_undelivered_entries_are_not_compacted():
    node = open_leader(SimDisk())
    node.propose(b"a")
    node.turn()
    with pytest.raises(InternalError, match="not been applied"):
        node.compact(3)


def test_store_ahead_of_log_is_corruption():
    disk = SimDisk()
    commit(open_leader(disk), b"a")
    disk.crash()
    with pytest.raises(DataDamaged, match=r"ends at entry 3.*applied entry 9"):
        open_node(disk, applied=9)


def test_term_increases_across_power_losses():
    disk = SimDisk()
    terms = []
    for seed in range(10):
        terms.append(open_leader(disk).term)
        disk.power_loss(SeededRandom(seed))
    assert terms == list(range(1, 11))


def test_idle_node_does_no_disk_io():
    disk, clock = SimDisk(), VirtualClock()
    node = open_leader(disk, clock=clock)
    steps = disk.steps
    for _ in range(100):
        clock.advance_ms(500)
        node.turn()
    assert disk.steps == steps
    assert (node.term, node.last_index) == (1, 2)


def test_too_many_peers_are_rejected_and_files_closed():
    with pytest.raises(Unsupported):
        open_node(SimDisk(), peers=[f"n{number}" for number in range(2, 9)])


def test_statistics_are_reported():
    clock = VirtualClock()
    node = open_leader(SimDisk(), clock=clock)
    commit(node, b"a")
    facts = node.statistics()
    assert (facts.role, facts.term, facts.leader_id) == (Role.LEADER, 1, "n1")
    assert (facts.last_index, facts.durable_index, facts.commit_index, facts.base_index) == (3, 3, 3, 1)
    assert (facts.syncs, facts.sync_mode, facts.terms_begun, facts.election_is_short) == (2, "inline", 1, False)
    assert facts.journal_bytes == 40 + 2 * 44 + 3
    assert facts.journal_segments == 1


def test_node_works_on_real_disk(tmp_path):
    """Segments roll over, are compacted and are recovered on a real file system."""
    clock = RealClock()

    def start(applied: int) -> Node:
        return Node(
            node_id="n1",
            peers=[],
            disk=RealDisk(str(tmp_path)),
            clock=clock,
            random=RealRandom(),
            sync=InlineSync(clock),
            applied_index=applied,
            election_ms=(600, 1_200),
            heartbeat_ms=150,
            segment_bytes=2_000,
            tail_bytes_max=0,
        )

    node = start(0)
    node.turn()
    take_all(node)
    for number in range(50):
        commit(node, b"%d" % number * 50)
    node.compact(30)
    node.close()
    node = start(30)
    node.turn()
    entries = take_all(node)
    assert [entry.index for entry in entries] == list(range(31, 54))
    assert entries[0].data == b"28" * 50
    assert node.is_leader
    node.close()


def test_close_waits_for_the_thread_and_is_final():
    node = leader_on_thread()
    node.close()
    node.close()
    with pytest.raises(InternalError, match="closed"):
        node.turn()


def leader_on_thread():
    clock = VirtualClock()
    node = open_node(SimDisk(), sync=ThreadSync(clock), clock=clock)
    node.turn()
    return node


def test_read_confirmation_does_not_wait_for_sync():
    """A slow disk delays only writes."""
    group = SimGroup(1, 3)
    for member in group.members.values():
        member.sync_ms = (1, 2)
    group.start_all()
    leader = group.elect()
    group.run(50)
    group.members[leader].sync_ms = (400, 500)
    node = group.node(leader)
    group.propose(leader, b"x")
    group.run(5)
    assert group.members[leader].late is not None
    assert group.members[leader].late.in_flight
    node.start_read()
    assert node.wait_ms() == 0
