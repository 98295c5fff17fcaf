"""The function that runs here: whether it may submit and wait, and what becomes of it before it does so."""

from __future__ import annotations

import math
import sys
from typing import Any, Final

from tq import limits
from tq.app.durable.effects import WAIT_FOREVER, YIELD_TO_LOOP
from tq.app.durable.step_call import DurableOperation
from tq.app.effects import Effects
from tq.client.validation import to_ms
from tq.errors import InvalidState
from tq.util.event_loop import current_loop_library
from tq.worker.context import CURRENT, Context
from tq.worker.durable.branches import CURRENT_STEP

SUSPEND_POLL_MS: Final = 1_000  # between two looks at whether the function may be put aside


def context_outside_step() -> Context | None:
    """Of the function that runs here, if it is not in a step, which does all again or nothing."""
    return None if CURRENT_STEP.get() is not None else CURRENT.get(None)


def context_for_wait(what: str) -> Context | None:
    """None: no handler runs here. Raises InvalidState."""
    context = CURRENT.get(None)
    if CURRENT_STEP.get() is not None and context is not None and context.channel is not None:
        raise InvalidState(
            f"cannot {what} inside a step, because a step cannot be suspended. Move the wait into the task function."
        )
    return None if context is None or context.channel is None else context


def record_seen_errors(one: DurableOperation) -> Effects[None]:
    """To this operation. What it has seen of those before is remembered, unless that is about to end it."""
    if one.has_seen_errors():
        yield YIELD_TO_LOOP
        one.record_seen_errors()


def replay_outcome(one: DurableOperation) -> Effects[Any]:
    """What has ended in an earlier run ends so again."""
    if one.was_interrupted:
        yield WAIT_FOREVER
    for _ in one.catch_up_turns():
        yield YIELD_TO_LOOP
    return one.replay()


def to_timeout_ms(timeout: float | None) -> int | None:
    """Raises InvalidRequest."""
    return None if timeout is None else min(to_ms("timeout", timeout), limits.DURATION_MS_MAX)


def has_loop_timeout() -> bool:
    """Something of the event loop cuts this wait off at a time, which would begin anew with each run."""
    loop = current_loop_library()
    if loop is None:
        return False
    scopes: Any = sys.modules.get("trio" if loop == "trio" else "anyio")
    if scopes is not None and scopes.current_effective_deadline() < math.inf:
        return True
    return loop == "asyncio" and _has_asyncio_timeout()


def _has_asyncio_timeout() -> bool:
    asyncio: Any = sys.modules["asyncio"]
    timers = getattr(asyncio.get_running_loop(), "_scheduled", ())
    return any(_is_own_timeout(asyncio, timer) for timer in timers if not timer.cancelled())


def _is_own_timeout(asyncio: Any, timer: Any) -> bool:
    """It is a time-out, and of this function, which shares the loop with others; not of a step, which keeps its own."""
    call, variables = getattr(timer, "_callback", None), getattr(timer, "_context", {})
    is_of_wait = getattr(call, "__name__", "") == "_release_waiter"  # of asyncio.wait, and wait_for of Python 3.11
    is_timeout = is_of_wait or isinstance(getattr(call, "__self__", None), asyncio.Timeout)
    return is_timeout and variables.get(CURRENT) is CURRENT.get() and variables.get(CURRENT_STEP) is None
