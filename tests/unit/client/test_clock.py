"""Real time, whatever the program's clock does."""

from __future__ import annotations

import threading

import pytest

from tq.client.clock import SteadyClock
from tq.system import RealClock

HOUR_MS = 3_600_000


class Moved(RealClock):
    """A clock that a test stops or moves."""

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
    """What the clock says that it takes to wait so long."""
    begun_ms = clock.monotonic_ms()
    let_pass(ms)
    return max(clock.monotonic_ms() for _ in range(50)) - begun_ms


def test_it_goes_on_while_the_other_one_stands() -> None:
    moved = Moved()
    clock = SteadyClock(moved)
    moved.stands_at_ms = moved.monotonic_ms()
    assert passed_ms(clock, 200) >= 130
    assert passed_ms(clock, 200) >= 130
    moved.stands_at_ms = None
    assert 1_000 <= passed_ms(clock, 1_500) < 5_000  # it may take back what the other one made good


@pytest.mark.parametrize("by_ms", [HOUR_MS, -HOUR_MS])
def test_it_does_not_jump_with_the_other_one(by_ms: int) -> None:
    moved = Moved()
    clock = SteadyClock(moved)
    begun_ms = clock.monotonic_ms()
    for _ in range(3):
        moved.ahead_ms += by_ms
        assert abs(clock.monotonic_ms() - begun_ms) < 5_000
    assert passed_ms(clock, 200) >= 130


def test_it_is_the_other_one_otherwise() -> None:
    real = RealClock()
    clock = SteadyClock(real)
    for _ in range(1_000):
        before_ms = real.monotonic_ms()
        assert before_ms <= clock.monotonic_ms() <= real.monotonic_ms()
