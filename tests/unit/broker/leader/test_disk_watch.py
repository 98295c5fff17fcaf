"""Tests for the free space watermark and the reserve."""

import attrs
import pytest

from tests.simulation.cluster.three_brokers import STEP_MS, Brokers
from tests.unit.broker.leader.disk_use import Use
from tests.unit.broker.rig import BrokerRig, complete, task, task_id, with_limits
from tq.broker.leader.disk_watch import (
    CHECK_INTERVAL_MS,
    COPIES,
    SAMPLE_INTERVAL_MS,
    SAMPLES_MIN,
    TIGHT_BYTES,
    DiskTrend,
    DiskWatch,
)
from tq.errors import DiskFull
from tq.limits import MIB
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock
from tq.sim.disk import SimDisk
from tq.statemachine.commands import Purge, Report, Submit


def measure(watch, clock, disk, free):
    disk.fill_after(free)
    clock.advance_ms(CHECK_INTERVAL_MS)
    watch.run_once()
    return watch.is_low


def test_watermark_has_hysteresis():
    clock, disk = VirtualClock(), SimDisk()
    watch = DiskWatch(disk, clock, 1_000, Use())
    assert not watch.is_low
    assert not measure(watch, clock, disk, 1_000)
    assert measure(watch, clock, disk, 999)
    assert watch.free_bytes == 999
    assert measure(watch, clock, disk, 1_049), "the state does not oscillate at the watermark"
    assert not measure(watch, clock, disk, 1_050)
    assert not measure(watch, clock, disk, 1_000)


def test_full_disk_is_detected_at_startup():
    disk = SimDisk()
    disk.fill_after(10)
    assert DiskWatch(disk, VirtualClock(), 1_000, Use()).is_low


def test_disk_is_measured_once_per_second():
    clock, disk = VirtualClock(), SimDisk()
    watch = DiskWatch(disk, clock, 1_000, Use())
    disk.fill_after(0)
    clock.advance_ms(CHECK_INTERVAL_MS - 1)
    watch.run_once()
    assert not watch.is_low
    clock.advance_ms(1)
    watch.run_once()
    assert watch.is_low


def test_freed_space_is_detected_immediately():
    disk = SimDisk()
    disk.fill_after(0)
    watch = DiskWatch(disk, VirtualClock(), 1_000, Use())
    assert watch.is_low
    disk.fill_after(2_000)
    assert not watch.is_low


def test_zero_disables_the_watermark():
    clock, disk = VirtualClock(), SimDisk()
    watch = DiskWatch(disk, clock, 0, Use())
    assert not measure(watch, clock, disk, 0)


def test_unused_store_space_counts_as_free():
    clock, disk = VirtualClock(), SimDisk()
    watch = DiskWatch(disk, clock, 1_000, Use(reusable=300))
    assert not measure(watch, clock, disk, 700)
    assert measure(watch, clock, disk, 699)
    assert watch.free_bytes == 699
    assert not measure(watch, clock, disk, 750)


def test_compactable_log_counts_as_free_and_pending_writes_do_not():
    clock, disk = VirtualClock(), SimDisk()
    watch = DiskWatch(disk, clock, 1_000, Use(log=300, coming=40, dirty=20))
    assert not measure(watch, clock, disk, 800)
    assert measure(watch, clock, disk, 799)


def test_log_retention_is_limited_to_the_space_above_the_watermark():
    """A follower that misses entries needs a snapshot, for which there may be no space."""
    clock, disk = VirtualClock(), SimDisk()
    watch = DiskWatch(disk, clock, 1_000, Use(log=300))
    for free, retained in (
        (1_000 + TIGHT_BYTES, None),
        (999 + TIGHT_BYTES, TIGHT_BYTES + 299),
        (1_001, 301),
        (999, 299),
        (1, 0),
    ):
        measure(watch, clock, disk, free)
        assert watch.log_space_bytes == retained


def test_log_needs_real_disk_space():
    clock, disk = VirtualClock(), SimDisk()
    watch = DiskWatch(disk, clock, 1_000, Use(reusable=1 << 30))
    assert not measure(watch, clock, disk, 250)
    assert measure(watch, clock, disk, 249)
    assert not measure(watch, clock, disk, 250)


def test_checkpoint_needs_real_disk_space():
    """The pages that a purge has just freed cannot be reused yet."""
    clock, disk = VirtualClock(), SimDisk()
    watch = DiskWatch(disk, clock, 1_000, Use(reusable=1 << 30, dirty=400))
    assert not measure(watch, clock, disk, 650)
    assert measure(watch, clock, disk, 649)


def test_burst_cannot_cross_the_watermark_unnoticed():
    """The disk is measured again before the next regular check."""
    clock, disk = VirtualClock(), SimDisk()
    disk.fill_after(TIGHT_BYTES + 1_000)
    watch = DiskWatch(disk, clock, 1_000, Use())
    propose = watch.guard(lambda *_args: None, [], [])
    disk.fill_after(999)
    propose(Submit([], False), 1, TIGHT_BYTES // (2 * COPIES), None)
    assert not watch.is_low, "the space that was free above the watermark"
    propose(Submit([], False), 1, 1, None)
    assert watch.is_low


# ---- command admission --------------------------------------------------------------------------------


def takes(watch, command, size, followers=(), reachable=()):
    taken = []
    try:
        watch.guard(lambda *args: taken.append(args), followers, reachable)(command, 1, size, None)
    except DiskFull:
        return False
    assert taken == [(command, 1, size, None)]
    return True


REPORT, SUBMIT, PURGE = Report(b"", [], 0), Submit([], False), Purge(b"", [])
MARK = 64 * MIB


def test_results_never_use_the_reserve():
    disk = SimDisk()
    disk.fill_after(MARK - 1)
    watch = DiskWatch(disk, VirtualClock(), MARK, Use())
    taken = 0
    while takes(watch, REPORT, 4 * MIB):
        taken += 1
        disk.fill_after(disk.free_bytes() - COPIES * 4 * MIB)
    assert taken == 3
    disk.fill_after(33 * MIB)
    assert takes(watch, REPORT, MIB // 2)
    assert not takes(watch, REPORT, MIB // 2 + 1)
    disk.fill_after(32 * MIB)
    assert takes(watch, REPORT, 1_024), "small results are always accepted"
    assert not takes(watch, REPORT, 1_025)
    assert takes(watch, PURGE, 16_000), "commands that free space are always accepted"
    disk.fill_after(1 << 40)
    assert takes(watch, REPORT, 10 * MIB)


@pytest.mark.parametrize("command", [SUBMIT, REPORT])
@pytest.mark.parametrize(("unwritten", "unwritten_mib"), [({}, 0), ({"dirty": MIB}, 2), ({"coming": MIB}, 3)])
def test_command_is_rejected_if_the_disk_cannot_hold_it(command, unwritten, unwritten_mib):
    """The store's unused pages may be scattered, and rounding to pages may double the size of each value."""
    disk = SimDisk()
    disk.fill_after((30 + unwritten_mib) * MIB + MARK // 2 * 3 // 4)
    watch = DiskWatch(disk, VirtualClock(), MARK, Use(reusable=1 << 40, **unwritten))
    assert not watch.is_low
    assert takes(watch, command, 10 * MIB)
    assert not takes(watch, command, 10 * MIB + 1)


@pytest.mark.parametrize(
    ("low", "away", "is_accepted"), [("", "", True), ("b", "", True), ("bc", "", False), ("b", "c", False)]
)
def test_result_needs_space_on_a_quorum(low, away, is_accepted):
    watch = DiskWatch(SimDisk(), VirtualClock(), MARK, Use())
    for peer in low:
        watch.on_peer_report(peer, True, 33 * MIB)
    assert takes(watch, REPORT, MIB, "bc", set("bc") - set(away)) == is_accepted
    assert takes(watch, REPORT, MIB // 2, "bc", "bc")


@pytest.mark.parametrize(
    ("low", "away", "refuses"),
    [
        ("", "", False),
        ("b", "", False),
        ("bc", "", True),
        ("b", "c", True),
        ("", "b", False),
        ("", "bc", False),
        ("b", "b", False),
    ],
)
def test_too_few_followers_with_space_is_detected(low, away, refuses):
    watch = DiskWatch(SimDisk(), VirtualClock(), 1_000, Use())
    for peer in "bc":
        watch.on_peer_report(peer, True)
        watch.on_peer_report(peer, peer in low)
    assert watch.are_followers_low("bc", set("bc") - set(away)) == refuses


def test_five_nodes_tolerate_two_full_disks():
    watch = DiskWatch(SimDisk(), VirtualClock(), 1_000, Use())
    for peer in "bc":
        watch.on_peer_report(peer, True)
    assert not watch.are_followers_low("bcde", "bcde")
    watch.on_peer_report("d", True)
    assert watch.are_followers_low("bcde", "bcde")
    watch.on_peer_report("d", False)
    watch.on_peer_report("a node that left", True)
    assert not watch.are_followers_low("bcde", "bcde")


# ---- with a real broker -------------------------------------------------------------------------------


def test_low_disk_rejects_submissions_but_not_worker_requests():
    rig = BrokerRig(settings=with_limits(disk_free_min_bytes=1_000_000))
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1), task(2))
    (first,) = peer.claim(session, 1)
    rig.disk.fill_after(900_000)
    rig.advance_ms(1_100)
    with pytest.raises(DiskFull) as refused:
        peer.submit(task(3))
    assert refused.value.retryable
    assert refused.value.retry_after
    assert peer.report(session, complete(first)) == [0]
    (second,) = peer.claim(session, 2)
    assert peer.report(session, complete(second)) == [0]
    assert peer.state(task_id(1)) == "completed"
    assert peer.call(m.PurgeTasks, b"o" * 16, [task_id(1)]).items == [[4, None]]
    assert peer.call(m.CancelTask, [task_id(2)], 0).items[0][0] == 4
    rig.disk.fill_after(2_000_000)
    rig.advance_ms(1_100)
    assert peer.submit(task(3)).items == [0]


@pytest.mark.parametrize(("free_mib", "is_committed"), [(1_000, False), (40, True)])
def test_checkpoints_are_small_while_the_disk_is_nearly_full(free_mib, is_committed):
    settings = with_limits(disk_free_min_bytes=32 * MIB)
    rig = BrokerRig(settings=attrs.evolve(settings, storage=attrs.evolve(settings.storage, checkpoint_ms=10_000)))
    peer = rig.connect()
    rig.disk.fill_after(free_mib * MIB)
    rig.advance_ms(1_100)
    peer.submit(task(1, payload=bytes(100_000)))
    rig.tick()
    assert (rig.store.dirty_bytes == 0) == is_committed


def test_restart_compacts_the_log_before_a_checkpoint_needs_its_space():
    """The broker is killed between a checkpoint and the compaction that follows it."""
    rig = BrokerRig(settings=with_limits(disk_free_min_bytes=MIB), segment_bytes=4_096)
    peer = rig.connect()
    for number in range(5):
        peer.submit(task(number, payload=bytes(4_096)))
    rig.broker.replica.applier.checkpoint()
    checkpoint = rig.store.checkpointed_index
    rig.crash()
    rig.disk.fill_after(2 * MIB)
    rig.start()
    base_index = rig.node.journal.base_index
    rig.tick()
    assert rig.store.checkpointed_index == checkpoint
    assert rig.node.journal.base_index > base_index


# ---- on a leader and its followers --------------------------------------------------------------------


def test_leader_rejects_submissions_if_too_few_followers_have_space():
    """With two of three disks full, further entries would stop both nodes."""
    brokers = Brokers(1)
    for name in brokers.members:
        brokers.start(name)
    leader = brokers.elect()
    followers = [member for name, member in brokers.members.items() if name != leader]
    replies: list[m.Message] = []

    def submit() -> m.Message:
        had = len(replies)
        brokers.peer(leader).ask(lambda rid: m.SubmitTask(rid, [task(had)], False), replies.append)
        brokers.run_until(lambda: len(replies) > had, "an answer")
        return replies[-1]

    assert isinstance(submit(), m.SubmitReply)
    for member in followers:
        member.disk.fill_after(100 << 20)
    pass_time(brokers, 7_000)
    refused = submit()
    assert isinstance(refused, m.ErrorReply)
    assert refused.error[0] == DiskFull.code
    followers[0].disk.fill_after(1 << 30)
    pass_time(brokers, 7_000)
    assert isinstance(submit(), m.SubmitReply), "one follower completes the quorum"


def pass_time(brokers: Brokers, ms: int) -> None:
    for _ in range(ms // STEP_MS):
        brokers.step()


# ---- Disk trend ----
# Tests for the forecast of when the disk will be full.

GIB = 1 << 30
DAY_MS = 86_400_000


def noted(free_bytes, count=SAMPLES_MIN):
    trend = DiskTrend()
    for number in range(count):
        trend.add_sample(number * SAMPLE_INTERVAL_MS, free_bytes(number * SAMPLE_INTERVAL_MS))
        trend.add_sample(number * SAMPLE_INTERVAL_MS + 1, 0)  # An immediate second sample is ignored.
    return trend


def test_forecast_extrapolates_the_current_rate():
    trend = noted(lambda ms: 40 * GIB - GIB * ms // DAY_MS)
    assert trend.full_in_ms(0) == pytest.approx(40 * DAY_MS, rel=0.001)
    assert trend.full_in_ms(10 * DAY_MS) == pytest.approx(30 * DAY_MS, rel=0.001)
    assert trend.full_in_ms(50 * DAY_MS) == 0


def test_no_forecast_for_a_disk_that_is_not_filling():
    assert noted(lambda ms: 40 * GIB).full_in_ms(0) is None
    assert noted(lambda ms: 40 * GIB + ms).full_in_ms(0) is None
    assert noted(lambda ms: 400 * GIB - GIB * ms // DAY_MS).full_in_ms(0) is None, "in more than a year"


def test_no_forecast_shortly_after_startup():
    assert noted(lambda ms: 40 * GIB - 100 * ms, SAMPLES_MIN - 1).full_in_ms(0) is None
