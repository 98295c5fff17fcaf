"""The effects that durable tasks need besides client calls: flushing the step log, sleeping and yielding."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any, Final

from tq.app.effects import Effect
from tq.util.event_loop import current_loop_library
from tq.worker.attempts.checkpoints import create_loop_event
from tq.worker.durable.flush import aflush, flush
from tq.worker.durable.step_log import StepLog


def flush_step_log(step_log: StepLog) -> Effect:
    """Return an effect that waits until the cluster has stored all appended step records."""
    return Effect(partial(flush, step_log), partial(aflush, step_log))


def pause(step_log: StepLog, seconds: float) -> Effect:
    """Return an effect that sleeps for ``seconds``, or until the task is cancelled."""
    return Effect(partial(step_log.context.wait_cancelled, seconds), partial(async_sleep, seconds))


# ---- Primitives for trio and asyncio -----------------------------------------------------------------


async def async_sleep(seconds: float) -> None:
    """Sleep on whichever event loop is running."""
    library: Any = sys.modules[current_loop_library() or "asyncio"]
    await library.sleep(seconds)


async def yield_to_loop() -> None:
    """Give the event loop one turn, so that it can deliver a pending cancellation."""
    if current_loop_library() == "trio":
        await sys.modules["trio"].lowlevel.checkpoint()
    else:
        await sys.modules["asyncio"].sleep(0)


async def wait_forever() -> None:
    """Wait until cancelled. A replay uses this for an operation that was cancelled in an earlier run."""
    event, _post = create_loop_event()
    await event.wait()


YIELD_TO_LOOP: Final = Effect(lambda: None, yield_to_loop)
WAIT_FOREVER: Final = Effect(lambda: None, wait_forever)
