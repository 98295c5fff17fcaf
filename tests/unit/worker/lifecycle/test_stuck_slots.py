"""The detection of slots that are occupied by stuck handlers."""

from tests.unit.worker.jobs import create_attempt
from tq.sim.clock import VirtualClock
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.attempts.stuck import StuckSlotDetector
from tq.worker.handlers import Handlers

HANDLERS = Handlers()
HANDLERS.register("t", lambda payload, ctx: None)


def jobs(*numbers: int) -> list[RunningAttempt]:
    return [create_attempt(HANDLERS, "t", number=number) for number in numbers]


def test_stuck_time_counts_while_no_slot_is_free() -> None:
    clock = VirtualClock()
    slots, running = StuckSlotDetector(clock), jobs(1, 2)

    def poll_twice(slot_count: int) -> int:
        slots.poll(running, slot_count)
        clock.advance_ms(1_000)
        return slots.poll(running, slot_count)

    assert poll_twice(2) == 0
    running[0].is_abandoned = True
    assert [poll_twice(slot_count) for slot_count in (2, 2, 3, 2)] == [1_000, 2_000, 0, 1_000]
