"""Tests for log time."""

import pytest

from tq.broker.replica.log_time import LogTime
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock(1_000_000)


def test_log_time_follows_the_wall_clock(clock):
    time = LogTime(clock, 0)
    assert time.now_ms() == 1_000_000
    clock.advance_ms(250)
    assert time.now_ms() == 1_000_250
    assert time.offset_ms() == 0


def test_log_time_jumps_forward_after_a_pause(clock):
    time = LogTime(clock, 0)
    clock.jump_wall_ms(86_400_000)
    assert time.now_ms() == 87_400_000


def test_log_time_never_reverses_or_stops(clock):
    time = LogTime(clock, 0)
    before = time.next_ms()
    clock.jump_wall_ms(-10_000)
    assert time.now_ms() == before
    clock.advance_ms(1_000)
    assert time.now_ms() == before + 500
    assert time.ahead_ms() == 9_500
    assert time.offset_ms() == 0


def test_wall_clock_catches_up_with_log_time(clock):
    time = LogTime(clock, 0)
    before = time.next_ms()
    clock.jump_wall_ms(-10_000)
    for _ in range(300):
        clock.advance_ms(100)
        time.next_ms()
    assert time.now_ms() == clock.wall_ms() == before + 20_000


def test_small_steps_at_half_speed_add_up(clock):
    time = LogTime(clock, 0)
    before = time.next_ms()
    clock.jump_wall_ms(-10_000)
    for _ in range(1_000):
        clock.advance_ms(1)
        time.next_ms()
    assert time.now_ms() == before + 500


def test_log_time_is_never_behind_applied_entries(clock):
    time = LogTime(clock, 5_000_000)
    assert time.now_ms() == 5_000_000
    time.observe(6_000_000)
    assert time.now_ms() == 6_000_000
    time.observe(10)
    assert time.now_ms() == 6_000_000


def test_reading_log_time_does_not_advance_it(clock):
    """A node whose clock was wrong before it knew the other clocks must not carry that error into its term."""
    offsets: list[int] = []
    time = LogTime(clock, 0, lambda: offsets)
    right = time.now_ms()
    clock.jump_wall_ms(3_600_000)
    assert time.now_ms() == right + 3_600_000
    offsets[:] = [-3_600_000, -3_600_000]
    assert time.now_ms() == time.next_ms() == right


@pytest.mark.parametrize("seed", range(20))
def test_log_time_is_monotonic_for_any_wall_clock(seed):
    random = SeededRandom(seed)
    clock = VirtualClock(1_000_000)
    time = LogTime(clock, random.below(3_000_000))
    last_ms = time.next_ms()
    for _ in range(500):
        choice = random.below(4)
        if choice == 0:
            clock.jump_wall_ms(random.below(20_000) - 10_000)
        elif choice == 1:
            time.observe(last_ms + random.below(2_000) - 1_000)
        elif choice == 2:
            assert time.now_ms() >= last_ms, f"seed {seed}"
        passed_ms = random.below(200)
        clock.advance_ms(passed_ms)
        now_ms = time.next_ms()
        assert now_ms >= last_ms, f"seed {seed}"
        last_ms = now_ms


def test_median_ignores_one_wrong_clock(clock):
    offsets = [0, 5]
    time = LogTime(clock, 0, lambda: offsets)
    right = time.now_ms()
    clock.jump_wall_ms(86_400_000)  # This node's clock jumps, so the others appear a day behind.
    offsets[:] = [-86_400_000, -86_399_995]
    clock.advance_ms(100)
    assert right + 100 <= time.now_ms() <= right + 105
    assert 86_399_990 <= time.offset_ms() <= 86_400_000
    clock.jump_wall_ms(-86_400_000)
    offsets[:] = [86_400_000, 3]  # Another node's clock jumps.
    clock.advance_ms(100)
    assert right + 200 <= time.now_ms() <= right + 205
    assert time.offset_ms() == -3


def test_earlier_of_two_clocks_is_used(clock):
    """Two clocks have no true median, and firing early is worse than firing late."""
    assert LogTime(clock, 0, lambda: [60_000]).now_ms() == 1_000_000
    assert LogTime(clock, 0, lambda: [-60_000]).now_ms() == 940_000
