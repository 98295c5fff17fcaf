import pytest

from tq.sim.clock import VirtualClock


def test_advance_moves_both_clocks() -> None:
    clock = VirtualClock(wall_ms=5_000_000)
    assert (clock.monotonic_ms(), clock.monotonic_s(), clock.wall_ms()) == (1_000, 1.0, 5_000_000)
    clock.advance_ms(250)
    assert (clock.monotonic_ms(), clock.monotonic_s(), clock.wall_ms()) == (1_250, 1.25, 5_000_250)
    clock.advance_ms(0)
    assert clock.monotonic_ms() == 1_250


def test_wall_clock_jumps_independently() -> None:
    clock = VirtualClock(wall_ms=5_000_000)
    clock.jump_wall_ms(-60_000)
    assert (clock.monotonic_ms(), clock.wall_ms()) == (1_000, 4_940_000)
    clock.jump_wall_ms(70_000)
    clock.advance_ms(1)
    assert (clock.monotonic_ms(), clock.wall_ms()) == (1_001, 5_010_001)


def test_advance_rejects_negative_time() -> None:
    with pytest.raises(ValueError, match="backwards"):
        VirtualClock().advance_ms(-1)
