"""``SteadyClock`` follows real time, whatever the program does to its own clock."""

from __future__ import annotations

import threading

import pytest

from tq.client.clock import SteadyClock
from tq.system import RealClock

HOUR_MS = 3_600_000


class Moved(RealClock):
    """A clock that the test freezes or shifts."""

    def __init__(self) -> None:
        self.ahead_ms = 0
        self.stands_at_ms: int | None = None

    def monotonic_ms(self) -> int:
        return (super().monotonic_ms() if self.stands_at_ms is None else self.stands_at_ms) + self.ahead_ms


def let_pass(ms: int) -> None:
    held = threading.Lock()
    held.acquire()
    held.acquire(timeout=ms / 1000)


def passed_ms(clock: SteadyClock, ms: int) -> int:
    """Wait in real time, and return the elapsed time according to ``clock``."""
    started_ms = clock.monotonic_ms()
    let_pass(ms)
    return max(clock.monotonic_ms() for _ in range(50)) - started_ms


def test_clock_advances_while_the_source_is_frozen() -> None:
    moved = Moved()
    clock = SteadyClock(moved)
    moved.stands_at_ms = moved.monotonic_ms()
    assert passed_ms(clock, 200) >= 130
    assert passed_ms(clock, 200) >= 130
    moved.stands_at_ms = None
    assert 1_000 <= passed_ms(clock, 1_500) < 5_000  # A correction can move the clock back slightly.


@pytest.mark.parametrize("by_ms", [HOUR_MS, -HOUR_MS])
def test_clock_ignores_jumps_of_the_source(by_ms: int) -> None:
    moved = Moved()
    clock = SteadyClock(moved)
    started_ms = clock.monotonic_ms()
    for _ in range(3):
        moved.ahead_ms += by_ms
        assert abs(clock.monotonic_ms() - started_ms) < 5_000
    assert passed_ms(clock, 200) >= 130


def test_clock_follows_a_healthy_source() -> None:
    real = RealClock()
    clock = SteadyClock(real)
    for _ in range(1_000):
        before_ms = real.monotonic_ms()
        assert before_ms <= clock.monotonic_ms() <= real.monotonic_ms()
