"""Helpers that durable sleeps, waits and submissions share: finding the running task and checking calls."""

from __future__ import annotations

from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any

from tq import limits
from tq.app.wrong_calls import misplaced_call_error
from tq.client.validation import to_ms
from tq.errors import InvalidState
from tq.runtime.discarded_result import Discarded, is_result_discarded, notify_if_dropped
from tq.util.seconds import Seconds
from tq.worker.context import CURRENT, AttemptContext
from tq.worker.durable.branches import CURRENT_STEP

if TYPE_CHECKING:
    from tq.worker.durable.step_log import StepLog


def context_outside_step() -> AttemptContext | None:
    """Return the running task's context, or None outside a task or inside a step.

    A step reruns entirely or not at all, so nothing inside a step is recorded separately.
    """
    return None if CURRENT_STEP.get() is not None else CURRENT.get(None)


@contextmanager
def unrecorded(step_id: bytes) -> Iterator[None]:
    """Treat the block as the inside of a step, because a replay does not run it.

    A middleware or log handler may submit a task there. A replay would pause if the step history recorded that.
    """
    token = CURRENT_STEP.set(lambda: step_id)
    try:
        yield
    finally:
        CURRENT_STEP.reset(token)


def may_be_replayed() -> bool:
    """Return whether the running task has a step history.

    An error that depends on the clock or on another task's declaration must not arise there, because a replay could
    then fail where the first run has succeeded.
    """
    context = CURRENT.get(None)
    return context is not None and context.step_log is not None


def step_log_for_marker(call: str) -> StepLog | None:
    """Return the step log in which ``call`` stores its answer for replays, or None if no worker is running this code.

    Raises ``InvalidState`` inside a step.
    """
    context = CURRENT.get(None)
    if context is None or context.channel is None:
        return None
    if CURRENT_STEP.get() is not None:
        raise misplaced_call_error(
            f"cannot call `{call}` inside a step, because a replay does not run the step's body. Call it in the task "
            "function."
        )
    step_log = context.ensure_step_log()
    step_log.is_in_prelude = False
    return step_log


def to_timeout_ms(timeout: Seconds | None) -> int | None:
    """Convert an optional timeout from seconds to milliseconds. Raises ``InvalidRequest``."""
    return None if timeout is None else min(to_ms("timeout", timeout), limits.DURATION_MS_MAX)


def require_await[T](name: str, caller: FrameType, coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Return the coroutine of the function ``name``, or raise ``InvalidState`` if ``caller`` is about to discard it.

    If that is uncertain, and the coroutine is then discarded, the attempt fails before it runs another step.
    """
    discarded = is_result_discarded(caller)
    if discarded is Discarded.NO:
        return coroutine
    message = (
        f"`{name}()` was called without `await` in {caller.f_code.co_qualname}, so the task would not wait. On an "
        f"event loop, write `await {name}(...)`."
    )
    if discarded is Discarded.YES:
        coroutine.close()
        raise misplaced_call_error(message)
    notify_if_dropped(caller, coroutine, partial(_fail_attempt, message))
    return coroutine


def _fail_attempt(message: str) -> None:
    writer = CURRENT.get().ensure_step_log().writer
    with writer.lock:
        writer.fail_attempt(InvalidState(message))
