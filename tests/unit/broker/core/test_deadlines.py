"""Tests for the timer heap."""

import pytest

from tq.broker.core.deadlines import Deadlines
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


def test_due_callbacks_run_in_order(clock):
    deadlines = Deadlines(clock)
    called: list[str] = []
    deadlines.call_later(300, lambda: called.append("late"))
    deadlines.call_later(100, lambda: called.append("first"))
    deadlines.call_later(100, lambda: called.append("second"))
    deadlines.run_due()
    assert called == []
    assert deadlines.wait_ms() == 100
    clock.advance_ms(100)
    deadlines.run_due()
    assert called == ["first", "second"]
    assert deadlines.wait_ms() == 200
    clock.advance_ms(1_000)
    deadlines.run_due()
    deadlines.run_due()
    assert called == ["first", "second", "late"]
    assert deadlines.wait_ms() is None


def test_cancelled_callback_does_not_run(clock):
    deadlines = Deadlines(clock)
    called: list[int] = []
    first = deadlines.call_later(10, lambda: called.append(1))
    second = deadlines.call_later(20, lambda: called.append(2))
    first.cancel()
    assert deadlines.wait_ms() == 20
    second.cancel()
    first.cancel()
    clock.advance_ms(50)
    deadlines.run_due()
    assert called == []
    assert deadlines.wait_ms() is None


def test_callback_can_schedule_and_cancel_others(clock):
    deadlines = Deadlines(clock)
    called: list[str] = []
    other = deadlines.call_later(10, lambda: called.append("other"))

    def call() -> None:
        called.append("call")
        other.cancel()
        deadlines.call_later(0, lambda: called.append("now"))
        deadlines.call_later(5, lambda: called.append("later"))

    deadlines.call_later(5, call)
    clock.advance_ms(10)
    deadlines.run_due()
    assert called == ["call", "now"]
    clock.advance_ms(5)
    deadlines.run_due()
    assert called == ["call", "now", "later"]


def test_earlier_deadline_is_reported(clock):
    reported: list[int | None] = []
    deadlines = Deadlines(clock, lambda: reported.append(1))
    deadlines.call_later(100, lambda: None)
    deadlines.call_later(200, lambda: None)
    assert len(reported) == 1
    deadlines.call_later(50, lambda: None)
    assert len(reported) == 2


def test_cancelled_deadlines_do_not_accumulate(clock):
    """Thousands of claims per second are parked for 30 s and woken within milliseconds."""
    deadlines = Deadlines(clock)
    deadlines.call_later(1, lambda: None)  # An early deadline keeps the others away from the top of the heap.
    for _ in range(50_000):
        deadlines.call_later(30_000, lambda: None).cancel()
    assert len(deadlines) < 10_000


@pytest.mark.parametrize("seed", range(10))
def test_every_callback_runs_once_and_never_early(clock, seed):
    random = SeededRandom(seed)
    deadlines = Deadlines(clock)
    due: dict[int, int] = {}
    handles = {}
    called: list[int] = []
    for number in range(400):
        wait_ms = random.below(1_000)
        due[number] = clock.monotonic_ms() + wait_ms
        handles[number] = deadlines.call_later(wait_ms, lambda number=number: called.append(number))
        if random.below(3) == 0:
            victim = random.below(number + 1)
            if victim not in called:
                handles[victim].cancel()
                due.pop(victim, None)
        clock.advance_ms(random.below(20))
        deadlines.run_due()
        late = [n for n, at in due.items() if at <= clock.monotonic_ms() and n not in called]
        assert not late, f"seed {seed}"
    clock.advance_ms(2_000)
    deadlines.run_due()
    assert sorted(called) == sorted(set(called)), f"seed {seed}"
    assert set(due) <= set(called), f"seed {seed}"
