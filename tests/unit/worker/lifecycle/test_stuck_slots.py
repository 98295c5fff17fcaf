"""The detection of slots that are occupied by stuck or waiting handlers."""

from __future__ import annotations

from typing import Any

import pytest
import structlog

from tests.unit.worker.jobs import create_attempt
from tq import App, as_completed, current
from tq.sim.clock import VirtualClock
from tq.testing import memory_broker
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.handlers import Handlers
from tq.worker.lifecycle.stuck_slots import BLOCKED_WARNING_MS, StuckSlotDetector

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


def test_all_slots_waiting_is_logged_once() -> None:
    clock = VirtualClock()
    slots, running = StuckSlotDetector(clock), jobs(1, 2)

    def poll_events() -> list[str]:
        with structlog.testing.capture_logs() as logs:
            for _ in range(3):
                slots.poll(running, 2)
                clock.advance_ms(BLOCKED_WARNING_MS)
        return [entry["event"] for entry in logs]

    assert poll_events() == [], "they do something"
    running[0].context.task_waits = 1
    assert poll_events() == [], "one of them does"
    running[1].context.task_waits = 2
    assert poll_events() == ["all slots are blocked waiting for other tasks"]


@pytest.mark.parametrize("runtime", [None, "trio", "asyncio"])
def test_waiting_handler_is_counted(runtime: Any) -> None:
    app, seen = App(), []

    @app.task(name="leaf")
    def leaf() -> int:
        seen.append(waits[0].task_waits)
        return 1

    waits: list[Any] = []
    later = leaf.options(delay=1)  # Delayed, so that it runs while it is being awaited.

    if runtime is None:

        @app.task(name="root")
        def root() -> int:
            waits.append(current())
            return later.submit().result(timeout=5) + later.task().then(leaf.task()).submit().result(timeout=5)

    else:

        @app.task(name="root", runtime=runtime)
        async def root() -> int:
            waits.append(current())
            [handle] = [handle async for handle in as_completed([await later.asubmit()])]
            return await handle.aresult() + await (await later.task().then(leaf.task()).asubmit()).aresult(timeout=5)

    with memory_broker() as broker:
        broker.run(app)
        assert root.submit().result(timeout=60) == 2
    assert seen == [1, 1, 1]
    assert waits[0].task_waits == 0
