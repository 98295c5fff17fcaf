import threading

import pytest

from tq import limits
from tq.errors import InternalError
from tq.raft.log.sync import AutoSync, InlineSync, SyncDurations, SyncResult, ThreadSync, new_sync
from tq.sim.clock import VirtualClock


def fail() -> None:
    raise OSError(5, "no")


def until_done(sync: ThreadSync | AutoSync, rung: threading.Event) -> SyncResult:
    assert rung.wait(timeout=30)
    rung.clear()
    done = sync.take()
    assert done is not None
    return done


def test_inline_sync_runs_immediately_and_is_timed():
    clock = VirtualClock()
    sync = InlineSync(clock)
    sync.start(lambda: clock.advance_ms(7))
    assert sync.in_flight
    with pytest.raises(InternalError):
        sync.start(lambda: None)
    assert sync.take() == SyncResult(None, pytest.approx(7))
    assert sync.take() is None
    assert not sync.in_flight
    assert sync.statistics().last_ms == pytest.approx(7)


def test_inline_sync_captures_only_disk_errors():
    sync = InlineSync(VirtualClock())
    sync.start(fail)
    done = sync.take()
    assert done is not None
    assert done.error is not None
    with pytest.raises(ZeroDivisionError):
        sync.start(lambda: print(1 // 0))


def test_thread_sync_runs_in_background_and_wakes_loop():
    rung, may_end, ran_on = threading.Event(), threading.Event(), []
    sync = ThreadSync(VirtualClock())
    sync.wake = rung.set

    def job() -> None:
        ran_on.append(threading.get_ident())
        assert may_end.wait(timeout=30)

    sync.start(job)
    assert sync.in_flight
    assert sync.take() is None
    with pytest.raises(InternalError):
        sync.start(job)
    may_end.set()
    assert until_done(sync, rung).error is None
    assert ran_on != [threading.get_ident()]
    sync.start(fail)
    assert until_done(sync, rung).error is not None
    sync.close()
    sync.close()


def test_close_waits_for_the_job():
    ended = []
    sync = ThreadSync(VirtualClock())
    sync.start(lambda: ended.append(1))
    sync.close()
    assert ended == [1]


def test_percentiles_cover_recent_samples():
    durations = SyncDurations()
    assert durations.percentile(99) == 0
    for took_ms in [500.0] * 10 + [float(n * 100 // limits.SYNC_SAMPLES) for n in range(limits.SYNC_SAMPLES)]:
        durations.add(took_ms)
    assert durations.count == limits.SYNC_SAMPLES + 10
    assert 45 <= durations.percentile(50) <= 50
    assert 96 <= durations.percentile(99) <= 99


def test_auto_mode_uses_thread_while_disk_is_slow():
    clock, rung = VirtualClock(), threading.Event()
    sync = AutoSync(clock)
    sync.wake = rung.set
    modes = []
    for took_ms in [0] * 40 + [30] * 40 + [0] * (limits.SYNC_SAMPLES + 64):
        sync.start(lambda took_ms=took_ms: clock.advance_ms(took_ms))
        mode = sync.statistics().mode
        modes.append(mode)
        done = sync.take() if mode == "auto: inline" else until_done(sync, rung)
        assert done is not None
    sync.close()
    assert modes[0] == modes[40] == modes[-1] == "auto: inline"
    assert modes[79] == modes[200] == "auto: thread"


@pytest.mark.parametrize(
    ("took_ms", "mode"),
    [
        ([0] * 98 + [15] * 2, "auto: inline"),  # an occasional stall does not make a disk slow
        ([0] * 96 + [30] * 4, "auto: thread"),  # but heartbeats must not be delayed that long
        ([2] * 100, "auto: thread"),
        ([0] * 299 + [700], "auto: thread"),  # the disk has stalled, and must not block the event loop again
        ([50], "auto: thread"),  # the disk is slow from the start
    ],
)
def test_auto_mode_considers_typical_and_outlier_latency(took_ms: list[int], mode: str) -> None:
    clock, rung = VirtualClock(), threading.Event()
    sync = AutoSync(clock)
    sync.wake = rung.set
    for duration_ms in [*took_ms * 3, 0]:
        sync.start(lambda duration_ms=duration_ms: clock.advance_ms(duration_ms))
        actual_mode = sync.statistics().mode
        done = sync.take() if actual_mode == "auto: inline" else until_done(sync, rung)
        assert done is not None
    sync.close()
    assert actual_mode == mode


@pytest.mark.parametrize(("took_ms", "idle_mode"), [(2, "auto: inline"), (10, "auto: thread")])
def test_auto_mode_blocks_an_idle_loop_only_briefly(took_ms, idle_mode):
    clock, rung = VirtualClock(), threading.Event()
    sync = AutoSync(clock)
    sync.wake = rung.set
    modes = []
    for is_idle in [True] * 40 + [False, True]:
        sync.is_loop_idle = lambda is_idle=is_idle: is_idle
        sync.start(lambda: clock.advance_ms(took_ms))
        modes.append(sync.statistics().mode)
        assert (sync.take() if modes[-1] == "auto: inline" else until_done(sync, rung)) is not None
    sync.close()
    assert modes[-3:] == [idle_mode, "auto: thread", idle_mode]


def test_sync_modes_are_selected_by_name():
    clock = VirtualClock()
    assert [type(new_sync(mode, clock)) for mode in ("inline", "thread", "auto")] == [InlineSync, ThreadSync, AutoSync]
