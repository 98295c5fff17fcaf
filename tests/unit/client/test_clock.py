"""``SteadyClock`` follows real time, whatever the program does to its own clock."""

import pytest

from tq import portability
from tq.client.clock import DRIFT_MS_MAX, SteadyClock
from tq.sim.clock import VirtualClock

HOUR_MS = 3_600_000
TICK_MS = 10


class Source(VirtualClock):
    """A clock that the test freezes or shifts, and a kernel tick counter that neither affects."""

    ahead_ms = 0
    frozen_at_ms: int | None = None

    def monotonic_ms(self) -> int:
        return (super().monotonic_ms() if self.frozen_at_ms is None else self.frozen_at_ms) + self.ahead_ms

    def ticks_ms(self) -> int:
        return super().monotonic_ms() // TICK_MS * TICK_MS


@pytest.fixture
def source(monkeypatch: pytest.MonkeyPatch) -> Source:
    source = Source()
    monkeypatch.setattr(portability, "kernel_ticks_ms", source.ticks_ms)
    return source


def assert_advances(clock: SteadyClock, source: Source, ms: int) -> None:
    started_ms = clock.monotonic_ms()
    source.advance_ms(ms)
    # It takes many equal readings to detect a frozen source.
    assert max(clock.monotonic_ms() for _ in range(50)) - started_ms == pytest.approx(ms, abs=DRIFT_MS_MAX)


def test_clock_advances_while_the_source_is_frozen(source: Source) -> None:
    clock = SteadyClock(source)
    source.frozen_at_ms = source.monotonic_ms()
    assert_advances(clock, source, 200)
    assert_advances(clock, source, 200)
    source.frozen_at_ms = None
    source.advance_ms(1_500)
    assert clock.monotonic_ms() == source.monotonic_ms()


@pytest.mark.parametrize("by_ms", [HOUR_MS, -HOUR_MS])
def test_clock_ignores_jumps_of_the_source(source: Source, by_ms: int) -> None:
    clock = SteadyClock(source)
    started_ms = clock.monotonic_ms()
    for _ in range(3):
        source.ahead_ms += by_ms
        assert clock.monotonic_ms() == started_ms
    assert_advances(clock, source, 200)


def test_clock_follows_a_healthy_source(source: Source) -> None:
    clock = SteadyClock(source)
    for _ in range(1_000):
        source.advance_ms(7)
        assert clock.monotonic_ms() == source.monotonic_ms()
