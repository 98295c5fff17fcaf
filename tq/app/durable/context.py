"""Helpers that durable sleeps, waits and submissions share: finding the running task and replaying outcomes."""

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

SUSPEND_POLL_MS: Final = 1_000  # How often a wait checks whether the task should be suspended.


def context_outside_step() -> Context | None:
    """Return the running task's context, or None outside a task or inside a step.

    A step reruns entirely or not at all, so nothing inside a step is recorded separately.
    """
    return None if CURRENT_STEP.get() is not None else CURRENT.get(None)


def context_for_wait(action: str) -> Context | None:
    """Return the context in which to record a wait, or None if no worker is running this code.

    Raises ``InvalidState`` inside a step. ``action`` names the wait in that error's message.
    """
    context = CURRENT.get(None)
    if CURRENT_STEP.get() is not None and context is not None and context.channel is not None:
        raise InvalidState(
            f"cannot {action} inside a step, because a step cannot be suspended. Move the wait into the task function."
        )
    return None if context is None or context.channel is None else context


def record_seen_errors(operation: DurableOperation) -> Effects[None]:
    """Record the errors of earlier steps that the task function has handled on its way to this operation.

    The event loop gets one turn first, because those errors may be about to cancel this branch.
    """
    if operation.has_seen_errors():
        yield YIELD_TO_LOOP
        operation.record_seen_errors()


def replay_outcome(operation: DurableOperation) -> Effects[Any]:
    """Reproduce the recorded outcome: return its result, raise its error, or wait to be cancelled."""
    if operation.was_interrupted:
        yield WAIT_FOREVER
    for _ in operation.catch_up_turns():
        yield YIELD_TO_LOOP
    return operation.replay()


def to_timeout_ms(timeout: float | None) -> int | None:
    """Convert an optional timeout from seconds to milliseconds. Raises ``InvalidRequest``."""
    return None if timeout is None else min(to_ms("timeout", timeout), limits.DURATION_MS_MAX)


def has_loop_timeout() -> bool:
    """Return whether a trio, anyio or asyncio timeout applies to the current wait.

    Such a timeout would restart on every replay, so the task must not be suspended while it is active.
    """
    library = current_loop_library()
    if library is None:
        return False
    scope_module: Any = sys.modules.get("trio" if library == "trio" else "anyio")
    if scope_module is not None and scope_module.current_effective_deadline() < math.inf:
        return True
    return library == "asyncio" and _has_asyncio_timeout()


def _has_asyncio_timeout() -> bool:
    """Search asyncio's private timer heap for a timeout that belongs to the running task."""
    asyncio: Any = sys.modules["asyncio"]
    timers = getattr(asyncio.get_running_loop(), "_scheduled", ())
    return any(_is_own_timeout(asyncio, timer) for timer in timers if not timer.cancelled())


def _is_own_timeout(asyncio: Any, timer: Any) -> bool:
    """Return whether an asyncio timer is a timeout that the running task set outside any step.

    Other tasks share the event loop and have their own timers. A timeout inside a step affects only that step.
    """
    callback, context_variables = getattr(timer, "_callback", None), getattr(timer, "_context", {})
    # `asyncio.wait` uses this callback, and so does `wait_for` on Python 3.11.
    is_wait_timeout = getattr(callback, "__name__", "") == "_release_waiter"
    is_timeout = is_wait_timeout or isinstance(getattr(callback, "__self__", None), asyncio.Timeout)
    return (
        is_timeout and context_variables.get(CURRENT) is CURRENT.get() and context_variables.get(CURRENT_STEP) is None
    )
