"""Helpers that durable sleeps, waits and submissions share: finding the running task and checking calls."""

from __future__ import annotations

from types import FrameType

from tq import limits
from tq.client.validation import to_ms
from tq.errors import InvalidState
from tq.runtime.discarded_result import Discarded, is_result_discarded
from tq.worker.context import CURRENT, Context
from tq.worker.durable.branches import CURRENT_STEP
from tq.worker.durable.step_log import StepLog


def context_outside_step() -> Context | None:
    """Return the running task's context, or None outside a task or inside a step.

    A step reruns entirely or not at all, so nothing inside a step is recorded separately.
    """
    return None if CURRENT_STEP.get() is not None else CURRENT.get(None)


def context_for_wait(action: str) -> Context | None:
    """Return the context in which to record a wait, or None if no worker is running this code.

    Only a context that a worker created has a ``channel``. Raises ``InvalidState`` inside a step. ``action`` names the
    wait in that error's message.
    """
    context = CURRENT.get(None)
    if CURRENT_STEP.get() is not None and context is not None and context.channel is not None:
        raise InvalidState(
            f"cannot {action} inside a step, because a step cannot be suspended. Move the wait into the task function."
        )
    return None if context is None or context.channel is None else context


def step_log_for_marker(call: str) -> StepLog | None:
    """Return the step log in which ``call`` stores its answer for replays, or None if no worker is running this code.

    Raises ``InvalidState`` inside a step.
    """
    context = CURRENT.get(None)
    if context is None or context.channel is None:
        return None
    if CURRENT_STEP.get() is not None:
        raise InvalidState(
            f"cannot call `{call}` inside a step, because a replay does not run the step's body. Call it in the task "
            "function."
        )
    return context.ensure_step_log()


def to_timeout_ms(timeout: float | None) -> int | None:
    """Convert an optional timeout from seconds to milliseconds. Raises ``InvalidRequest``."""
    return None if timeout is None else min(to_ms("timeout", timeout), limits.DURATION_MS_MAX)


def reject_forgotten_await(name: str, caller: FrameType) -> None:
    """Raise ``InvalidState`` if code on an event loop discards the awaitable that the function ``name`` returns."""
    if is_result_discarded(caller) is Discarded.YES:
        raise InvalidState(
            f"`{name}()` was called without `await` in {caller.f_code.co_qualname}, so the task would not wait. On an "
            f"event loop, write `await {name}(...)`."
        )
