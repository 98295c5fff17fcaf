"""How a function that remembers submits and waits, written once for threads and coroutines: a generator yields what is
to be done next, in both ways, and gets the answer, or the error."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any, Final

from tq.app.effects import Effect
from tq.util.event_loop import current_loop_library
from tq.worker.attempts.checkpoints import create_loop_event
from tq.worker.durable.flush import aflush, flush
from tq.worker.durable.step_log import StepLog


def flush_step_log(memory: StepLog) -> Effect:
    """Until all is stored."""
    return Effect(partial(flush, memory), partial(aflush, memory))


def pause(memory: StepLog, seconds: float) -> Effect:
    return Effect(partial(memory.context.wait_cancelled, seconds), partial(async_sleep, seconds))


# ---- on event loops -----------------------------------------------------------------------------------------


async def async_sleep(seconds: float) -> None:
    module: Any = sys.modules[current_loop_library() or "asyncio"]
    await module.sleep(seconds)


async def yield_to_loop() -> None:
    """Let the event loop cut this off, if it is about to."""
    if current_loop_library() == "trio":
        await sys.modules["trio"].lowlevel.checkpoint()
    else:
        await sys.modules["asyncio"].sleep(0)


async def wait_forever() -> None:
    """Until what cut it off does so again."""
    event, _post = create_loop_event()
    await event.wait()


YIELD_TO_LOOP: Final = Effect(lambda: None, yield_to_loop)
WAIT_FOREVER: Final = Effect(lambda: None, wait_forever)
