"""Scripted tests for a Raft group. The production Raft code runs on simulated hosts, disks and networks."""

import os

import pytest

from tests.simulation.cluster.group import ELECTION_MS, SimGroup
from tq import limits
from tq.errors import DataDamaged, InternalError, NotLeader, StorageFailed
from tq.raft.commit_queue import Entry
from tq.raft.log.segments import PREALLOCATED_BYTES
from tq.raft.log.sync import InlineSync
from tq.raft.node import Node
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.disk import PowerLoss
from tq.sim.host import SyncedEntries

EVERY = 1 if os.environ.get("TQ_LONG") == "1" else 3  # The stride through the disk operations at which power is cut


def started(size: int = 3, seed: int = 1, **options: object) -> SimGroup:
    group = SimGroup(seed, size, **options)  # type: ignore[arg-type]
    group.start_all()
    group.elect()
    return group


def others(group: SimGroup, name: str) -> list[str]:
    return [other for other in group.members if other != name]


@pytest.mark.parametrize("size", [1, 3, 5, 7])
def test_a_group_forms_and_commits(size):
    group = started(size)
    for number in range(20):
        group.commit(b"%d" % number)
    assert len(group.leaders.by_term) == 1
    group.finish()


@pytest.mark.parametrize("size", [3, 5, 7])
def test_group_commits_only_with_quorum(size):
    group = started(size)
    for number in range(size // 2):
        leader = group.elect()
        group.commit(b"before %d" % number)
        group.kill(leader)
        group.commit(b"after %d" % number)
    group.kill(group.elect())
    group.run(3_000)
    assert group.leader() is None
    group.finish()


def test_a_change_of_leader_takes_about_an_election():
    for seed in range(10):
        group = started(3, seed)
        group.commit(b"x")
        group.kill(group.elect())
        duration_ms = group.run_until(lambda group=group: group.leader() is not None, 5_000, "a new leader")  # type: ignore[misc]
        assert duration_ms < 2 * ELECTION_MS[1]


@pytest.mark.parametrize("size", [3, 5, 7])
def test_exited_leader_is_replaced_immediately(size):
    for seed in range(20):
        group = started(size, seed)
        group.commit(b"x")
        group.kill(group.elect())
        duration_ms = group.run_until(lambda group=group: group.leader() is not None, 5_000, "a new leader")  # type: ignore[misc]
        assert duration_ms < ELECTION_MS[0] / 3, seed
        assert len(group.leaders.by_term) == 2, seed


def test_false_leader_exit_notice_causes_no_leader_change():
    """One follower receives repeated false notices, while the other still receives heartbeats."""
    group = started()
    leader = group.elect()
    for _ in range(100):
        group.notify_exit(others(group, leader)[0], leader)
        group.run(30)
    assert (group.leader(), len(group.leaders.by_term)) == (leader, 1)
    group.finish()


def test_false_exit_notice_on_partitioned_node_causes_no_leader_change():
    group = started()
    leader = group.elect()
    away = others(group, leader)[0]
    group.network.cut(leader, away)
    for _ in range(20):
        group.notify_exit(away, leader)
        group.run(200)
    assert (group.leader(), len(group.leaders.by_term)) == (leader, 1)
    group.finish()


def test_false_exit_notices_everywhere_only_cause_elections():
    """Few terms start, because each notice permits only one round of candidacies."""
    group = started()
    for number in range(100):
        leader = group.elect()
        for other in others(group, leader):
            group.notify_exit(other, leader)
        group.commit(b"%d" % number)
        group.run(20)
    assert max(group.leaders.by_term) <= 101
    group.finish()


def test_an_idle_group_keeps_its_leader():
    group = started(5)
    group.run(20_000)
    assert len(group.leaders.by_term) == 1


def test_node_returning_from_partition_does_not_disrupt_leader():
    """Without PreVote, the node would return with a higher term and depose the leader."""
    group = started()
    leader = group.elect()
    away = others(group, leader)[0]
    group.network.isolate(away, group.members)
    group.run(20_000)
    group.commit(b"x")
    group.network.heal()
    group.run(5_000)
    assert (group.leader(), len(group.leaders.by_term)) == (leader, 1)
    group.finish()


def test_receive_only_node_does_not_disrupt_leader():
    """The node can receive but not send, and then the reverse, as with a faulty switch."""
    group = started(5)
    leader = group.elect()
    away = others(group, leader)[0]
    for other in others(group, away):
        group.network.cut(away, other)
    group.run(10_000)
    group.network.heal()
    group.network.cut(leader, away)
    group.run(10_000)
    assert (group.leader(), len(group.leaders.by_term)) == (leader, 1)
    group.finish()


def test_partitioned_leader_steps_down_and_its_tail_is_replaced():
    """The old leader's pending reads end, and no read returns stale data."""
    group = started()
    old = group.elect()
    group.commit(b"before")
    group.network.isolate(old, group.members)
    for number in range(5):
        group.propose(old, b"tail %d" % number)
    group.read_index(old)
    group.run(2 * ELECTION_MS[1])
    assert not group.node(old).is_leader
    assert group.requests.reads_answered == 0
    with pytest.raises(NotLeader):
        group.read_index(old)
    group.commit(b"of the new leader")
    group.finish()
    assert b"tail 0" not in [entry.data for entry in group.committed.entries.values()]


def test_send_only_leader_steps_down():
    """The leader's heartbeats prevent elections until check-quorum makes it step down."""
    group = started()
    old = group.elect()
    for other in others(group, old):
        group.network.cut(other, old)
    group.run_until(lambda: group.leader() not in (None, old), 5_000, "another leader")
    group.commit(b"x")
    group.finish()


def test_a_paused_leader_comes_back_to_another_term():
    group = started()
    old = group.elect()
    group.commit(b"a")
    group.propose(old, b"under way")
    group.members[old].paused = True
    group.run(3_000)
    group.commit(b"b")
    group.members[old].paused = False
    group.read_index(old)  # The old leader has not seen the new term yet
    group.run(1_000)
    group.finish()


def test_acknowledged_entries_survive_cluster_wide_power_loss():
    group = started(5)
    for number in range(30):
        group.commit(b"%d" % number)
    for name in list(group.members):
        group.power_loss(name)
    group.start_all()
    group.finish()
    assert [entry.data for entry in group.committed.entries.values() if entry.data][:30] == [
        b"%d" % n for n in range(30)
    ]


def test_the_stored_commit_index_is_not_ahead_of_the_group():
    """An unreplicated tail of several synced segments is not committed after the leader restarts."""
    group = started(segment_bytes=600)
    old = group.elect()
    group.commit(b"before")
    group.network.isolate(old, group.members)
    committed = group.node(old).commit_queue.commit_index
    for number in range(20):
        group.propose(old, b"tail %d" % number + bytes(100))
        group.run(5)
    assert group.node(old).journal.durable_index > committed + 15
    group.power_loss(old)
    group.start(old)
    assert group.node(old).commit_queue.commit_index <= committed
    group.run(2_000)
    group.commit(b"after")
    group.finish()


def test_a_node_with_an_empty_log_catches_up_under_load():
    group = started(segment_bytes=4096)
    late = others(group, group.elect())[0]
    group.kill(late)
    for number in range(300):
        group.commit(b"%d " % number + bytes(200))
    group.start(late)
    for number in range(50):
        group.commit(b"more %d" % number)
    group.finish()


def test_catch_up_traffic_is_proportional_to_lag():
    """Entries are not resent repeatedly."""
    group = started()
    late = others(group, group.elect())[0]
    group.kill(late)
    data = bytes(10_000)
    for _ in range(100):
        group.commit(data)
    sizes: list[int] = []
    send = group.network.send

    def count(now_ms: int, sender: str, to: str, message: bytes) -> None:
        if to == late:
            sizes.append(len(message))
        send(now_ms, sender, to, message)

    group.network.send = count  # type: ignore[method-assign]
    group.start(late)
    group.finish()
    assert 900_000 < sum(sizes) < 2_500_000


@pytest.mark.parametrize("size", [128 * limits.KIB, 5 * limits.MIB])
def test_large_entries_pass(size):
    """Unmodified PySyncObj fails to replicate an entry of 128 KiB."""
    group = started()
    index = group.commit(bytes(size))
    group.finish()
    assert group.committed.entries[index].data == bytes(size)


def test_slow_disks_cause_no_leader_change():
    """Heartbeats do not wait for a sync, even one that takes longer than the election timeout."""
    group = SimGroup(3, 3)
    for member in group.members.values():
        member.sync_ms = (1, 2)
    group.start_all()
    leader = group.elect()
    for member in group.members.values():
        member.sync_ms = (450, 600)
    for number in range(30):
        group.propose(leader, b"%d" % number)
        group.run(100)
    group.run(3_000)
    assert len(group.leaders.by_term) == 1
    group.finish()


def test_a_disk_that_fails_stops_its_node_and_no_other():
    group = started(expected=(StorageFailed,))
    leader = group.elect()
    group.commit(b"before")
    group.members[leader].disk.fail_sync()
    group.propose(leader, b"never synced by the leader")
    group.run(10)
    assert group.members[leader].node is None
    group.commit(b"after")
    group.finish()


def test_a_full_disk_acknowledges_nothing():
    """Unmodified PySyncObj acknowledges entries on ENOSPC."""
    group = started(expected=(StorageFailed,))
    leader = group.elect()
    for name in others(group, leader):
        group.members[name].disk.fill_after(300)
    try:
        for number in range(5):
            group.propose(leader, b"%d " % number + bytes(PREALLOCATED_BYTES // 3))
            group.run(20)
    except NotLeader:
        pass
    stopped = [name for name in group.members if group.members[name].node is None]
    assert sorted(stopped) == others(group, leader)
    for name in stopped:
        group.members[name].disk.fill_after(1 << 40)
    group.finish()


@pytest.mark.parametrize("seed", range(6))
def test_skipped_syncs_are_detected_or_harmless(seed):
    """A disk that skips syncs can lose acknowledged entries, but detectable losses are reported and nothing is forged.

    The node refuses to start, is notified by the leader, or has lost only entries that other nodes still have.
    """
    group = SimGroup(seed, 3, expected=(DataDamaged, InternalError))
    liar = group.members["n1"]
    chance = group.random.fork()
    group.start_all()
    group.elect()
    group.trusted = False
    liar.disk.skip_syncs_when(lambda: chance.below(100) < 80)
    detections = 0
    for number in range(6):
        for at in range(6):
            group.commit(b"%d %d" % (number, at))
        if liar.node is not None:
            group.power_loss("n1")
        try:
            if liar.node is None:
                group.start("n1")
        except DataDamaged:
            detections += 1
            break
        group.run(500)
        if liar.failures:
            detections += 1
            break
    assert detections or len(liar.applied) >= 36
    # The two reliable disks form a quorum and have every entry.
    liar.disk.skip_syncs_when(None)
    if liar.node is not None:
        group.kill("n1")
    data = [entry.data for entry in group.committed.entries.values() if entry.data]
    assert data[:6] == [b"0 %d" % at for at in range(6)]
    group.commit(b"still going")


def test_a_follower_that_lost_what_it_acknowledged_stops():
    group = started(expected=(DataDamaged,))
    leader = group.elect()
    liar = others(group, leader)[0]
    copy = group.members[liar].disk.clone()
    for number in range(5):
        group.commit(b"%d" % number)
    group.run(100)
    group.kill(liar)
    group.members[liar].disk = copy  # Restore an old copy of its data directory
    group.trusted = False
    group.start(liar)
    group.run(1_000)
    [failure] = group.members[liar].failures
    assert "lost log entries" in str(failure)


def left_behind(group: SimGroup) -> str:
    """Return a stopped member that needs a snapshot."""
    late = others(group, group.elect())[0]
    group.kill(late)
    for number in range(60):
        group.commit(b"%d " % number + bytes(200))
    for name in others(group, late):
        group.checkpoint(name, compact=True)
        assert group.node(name).journal.base_index > 20
    return late


def test_member_behind_compacted_log_receives_snapshot():
    group = started(segment_bytes=600)
    late = left_behind(group)
    group.start(late)
    for number in range(20):
        group.commit(b"more %d" % number)
    group.finish()
    assert group.installations == 1
    assert group.node(late).journal.base_index > 20


def test_a_member_catches_up_while_large_entries_keep_coming():
    """Entries appended during the snapshot transfer are retained until the member needs them."""
    group = started(seed=3, segment_bytes=600)
    late = left_behind(group)
    group.start(late)
    rounds = 0
    while len(group.members[late].applied) < len(group.members[group.elect()].applied) - 6:  # two rounds
        rounds += 1
        assert rounds < 400, "it runs after the others"
        for number in range(3):
            group.propose(group.elect(), b"%d " % number + bytes(200_000))
        group.run(3)
        for name in others(group, late):
            group.checkpoint(name, compact=True)
    assert rounds > 10
    assert group.installations == 1
    leader = group.elect()
    group.run_until(lambda: len(group.members[late].applied) == len(group.members[leader].applied), 2_000, "the end")
    group.commit(b"%d" % rounds + bytes(700))
    group.run(200)
    group.checkpoint(leader, compact=True)
    assert group.node(leader).journal.base_index > group.node(leader).last_index - 5, "nothing is held any more"
    group.finish()


def test_snapshot_transfer_resumes_after_receiver_restart(monkeypatch):
    monkeypatch.setattr(limits, "SNAPSHOT_SYNC_BYTES", 1)  # Synced chunks survive the restart
    group = started(segment_bytes=600)
    late = left_behind(group)
    group.start(late)
    disk = group.members[late].disk

    def sizes() -> dict[str, int]:
        return {name: disk.open(f"snapshot/{name}").size() for name in disk.list("snapshot")}

    group.run_until(lambda: max(sizes().values(), default=0) > 2_000, 2_000, "some parts")
    ((name, size),) = sizes().items()
    assert name.endswith(".part")
    group.power_loss(late)
    group.start(late)
    received_bytes = disk.open(f"snapshot/{name}").size()
    assert received_bytes >= size
    group.finish()
    assert group.installations == 1


def test_a_snapshot_survives_a_change_of_leader():
    group = started(5, segment_bytes=600)
    late = left_behind(group)
    group.start(late)
    group.run_until(lambda: any(group.members[late].disk.list("snapshot")), 2_000, "a part")
    group.kill(group.elect())
    group.commit(b"x")
    group.finish()
    assert group.installations >= 1


def test_interrupted_installation_is_completed_from_any_step():
    """Cut the power at each write and sync, from the first chunk to the end of the installation."""
    seen = set()
    for step in range(1, 40, EVERY):
        group = started(segment_bytes=600)
        late = left_behind(group)
        assert group.start(late)
        disk = group.members[late].disk
        group.run_until(lambda disk=disk: any(disk.list("snapshot")), 2_000, "a part")  # type: ignore[misc]
        disk.stop_at(disk.steps + step)
        starts = group.members[late].start_count
        group.run(1_000)
        lost_power = group.members[late].node is None
        seen |= {name.rpartition(".")[2] for name in disk.list("snapshot")} if lost_power else set()
        if lost_power:
            group.start(late)
        else:
            disk.stop_at(None)
        group.run(300)
        group.finish()
        assert group.members[late].start_count == starts + lost_power
    assert seen == {"part", "whole"}


def test_snapshot_installed_before_crash_is_not_installed_twice():
    group = started(segment_bytes=600)
    late = left_behind(group)
    group.start(late)
    disk = group.members[late].disk
    take_state = group.members[late].take_state

    def take_and_lose_power(state: list[Entry]) -> None:
        take_state(state)
        raise PowerLoss

    group.members[late].take_state = take_and_lose_power  # type: ignore[method-assign]
    group.run_until(lambda: group.members[late].node is None, 5_000, "the installation")
    assert [name.rpartition(".")[2] for name in disk.list("snapshot")] == ["whole"]
    checkpointed = group.members[late].checkpointed
    group.members[late].take_state = lambda _state: pytest.fail("it has it")  # type: ignore[method-assign]
    group.start(late)
    assert group.members[late].checkpointed == checkpointed
    assert disk.list("snapshot") == []
    group.finish()


def test_uninstalled_pending_snapshot_is_reported():
    group = started(segment_bytes=600)
    late = left_behind(group)
    group.start(late)
    member = group.members[late]

    def lose_power(_state: list[Entry]) -> None:
        raise PowerLoss

    take_state, member.take_state = member.take_state, lose_power  # type: ignore[method-assign]
    group.run_until(lambda: member.node is None, 5_000, "the installation")
    with pytest.raises(InternalError, match=r"install .*snapshot/.*\.whole"):
        Node(
            node_id=late,
            peers=others(group, late),
            disk=member.disk,
            clock=member.clock,
            random=group.random,
            sync=InlineSync(member.clock),
            applied_index=member.checkpointed,
            election_ms=(200, 400),
            heartbeat_ms=50,
        )
    member.take_state = take_state  # type: ignore[method-assign]
    group.start(late)
    group.finish()


@pytest.mark.parametrize(
    ("keep_bytes", "spared", "is_retained"),
    [(20_000, None, True), (0, None, False), (1 << 30, 40_000, True), (1 << 30, 0, False)],
)
def test_log_is_retained_for_unavailable_members(keep_bytes, spared, is_retained):
    """Retention is limited by the configuration and by free disk space."""
    group = SimGroup(1, 3, segment_bytes=600)
    group.keep_bytes = keep_bytes
    group.start_all()
    late = others(group, group.elect())[0]
    group.kill(late)
    for number in range(40):
        group.commit(b"%d " % number + bytes(200))
    for name in others(group, late):
        group.node(name).limit_log_size(spared)
        group.checkpoint(name, compact=True)
    group.start(late)
    group.finish()
    assert group.installations == (0 if is_retained else 1)


@pytest.mark.parametrize("seed", range(1, 6))
def test_member_without_space_receives_snapshot_after_space_is_freed(seed):
    group = started(seed=seed, segment_bytes=600)
    late = left_behind(group)
    disk = group.members[late].disk
    disk.fill_after(4_000)
    group.start(late)
    for number in range(20):
        group.commit(b"beside it %d" % number)
        group.run(100)
    assert group.node(late).incoming_snapshot.rejection is not None
    assert group.installations == 0
    assert len(group.leaders.by_term) == 1, "it answers, and deposes nobody"
    disk.clear_faults()
    group.finish()
    assert group.installations == 1
    assert group.node(late).incoming_snapshot.rejection is None


def test_checkers_detect_injected_violations():
    """The checker detects a committed entry that is stored on only one disk."""
    group = started()
    group.commit(b"x")
    group.members["n1"].synced_entries = SyncedEntries()
    group.members["n2"].synced_entries = SyncedEntries()
    with pytest.raises(InvariantViolation):
        group.committed.check_quorum(group.committed.entries[3], group._holders(group.committed.entries[3]), 3)
    with pytest.raises(InvariantViolation, match="timed out"):
        group.run_until(lambda: False, 100, "never")


def test_same_seed_gives_same_run():
    def run_scenario() -> list[object]:
        group = started(5, 9)
        group.network.loss_permille = 50
        for number in range(20):
            group.commit(b"%d" % number)
        group.kill(group.elect())
        group.commit(b"x")
        return [group.now_ms, group.network.sent, sorted(group.leaders.by_term.items())]

    assert run_scenario() == run_scenario()


def test_no_entry_is_delivered_before_snapshot_is_installed():
    group = started(segment_bytes=600)
    late = left_behind(group)
    group.start(late)
    node = group.node(late)
    install, installed = group._install, []
    group._install = lambda member, _node: installed.append(member.name)  # type: ignore[method-assign, assignment]
    group.run_until(lambda: bool(installed), 5_000, "the installation")
    group.commit(b"more")
    group.run(200)
    assert node.commit_queue.pending_snapshot is not None
    assert node.commit_queue.take(1 << 20) == []
    assert len(group.members[late].applied) < 3
    assert [name.rpartition(".")[2] for name in group.members[late].disk.list("snapshot")] == ["whole"]
    group._install = install  # type: ignore[method-assign]
    group.finish()


def test_local_clock_jump_is_not_attributed_to_silent_member():
    """Otherwise the median clock would follow the jump, and so would log time."""
    group = started()
    leader = group.elect()
    follower = others(group, leader)[0]
    group.run(200)
    group.kill(leader)
    group.members[follower].clock.jump_wall_ms(3_600_000)
    assert abs(group.node(follower).clock_offsets_ms[leader] + 3_600_000) < 10
