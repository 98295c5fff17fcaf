"""Expires the event loop timeout that cancelled a call in an earlier run, so that a replay does not wait for it.

Neither trio nor asyncio offers a public way to list the timeouts around a task, so this module reads private state.
If that state is missing, the timeout is reported as unknown, and the replay waits for it.
"""

from __future__ import annotations

import enum
import math
import sys
from collections.abc import Callable
from typing import Any, Final

from tq.model.step_record import NOT_A_TIMEOUT, StepRecord
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.worker.durable.asyncio_waiters import futures_waiting_for
from tq.worker.durable.branches import PREVIOUS_STEP_KEY
from tq.worker.durable.loops import attempt_context_of

SLACK_S: Final = 1.0  # How much later than its deadline a timer may have cancelled a call.


class Expiry(enum.Enum):
    """The result of an attempt to expire a timeout."""

    EXPIRED = enum.auto()
    REMOVED = enum.auto()  # Nothing will cancel the call.
    UNKNOWN = enum.auto()  # Something else may cancel the call.


def expired_timeout_depth() -> int | None:
    """Return the nesting depth of the outermost expired trio timeout around the caller. The innermost timeout has depth
    0.

    The depth is stored with a cancelled call, so that a replay can expire the same timeout without waiting for it.
    Return ``NOT_A_TIMEOUT`` if no timeout has expired. Return None if the timeouts cannot be inspected, as on asyncio.
    """
    scopes = _trio_timeouts(current_loop_task()) if current_loop_library() == "trio" else None
    if scopes is None:
        return None
    now = sys.modules["trio"].current_time()
    return max((depth for depth, scope in enumerate(scopes) if scope.deadline <= now), default=NOT_A_TIMEOUT)


def expire_timeout(task: Any, context: object, cancellation: StepRecord, ended_s: Callable[[bytes], float]) -> Expiry:
    """During a replay, expire the timeout that cancelled a step or wait in an earlier run, instead of waiting for it.

    Args:
        task: The trio or asyncio task that has made the same call again and is now waiting in it.
        context: The current attempt's ``Context``.
        cancellation: The earlier run's record of the cancellation.
        ended_s: Returns the cluster time, in seconds, at which the step with a given key ended.

    Returns:
        Whether the timeout was expired, no longer exists in the code, or could not be identified.
    """
    # The earlier run found no expired timeout, so something else cancelled the call.
    if cancellation.timeout_depth == NOT_A_TIMEOUT:
        return Expiry.UNKNOWN
    # Only trio tasks have a `parent_nursery`.
    if hasattr(task, "parent_nursery"):
        return _expire_on_trio(task, cancellation.timeout_depth)
    return _expire_on_asyncio(task, context, cancellation, ended_s)


def _trio_timeouts(task: Any) -> list[Any] | None:
    """Return the cancel scopes with a deadline that can cancel a trio task, innermost first.

    The search ends at a shielded scope, because outer scopes cannot cancel through it. Return None if this version of
    trio lacks the private attribute that leads to the scopes.
    """
    status = getattr(task, "_cancel_status", None)
    if status is None:
        return None
    scopes = []
    while status is not None:
        if status._scope.deadline < math.inf:
            scopes.append(status._scope)
        status = None if status._scope.shield else status._parent
    return scopes


def _expire_on_trio(task: Any, depth: int | None) -> Expiry:
    """Expire the trio cancel scope that cancelled this task's call in an earlier run.

    ``depth`` is its recorded position among the enclosing timeouts, counted from the innermost. If that position is
    unknown or no longer exists, the scope with the earliest deadline is expired.
    """
    scopes = _trio_timeouts(task)
    if scopes is None:  # This version of trio cannot be inspected.
        return Expiry.UNKNOWN
    if not scopes:  # No timeout is left. Only a recorded depth proves that one caused the cancellation.
        return Expiry.UNKNOWN if depth is None else Expiry.REMOVED
    is_known = depth is not None and depth < len(scopes)
    scope = scopes[depth or 0] if is_known else min(scopes, key=lambda scope: scope.deadline)
    scope.deadline = sys.modules["trio"].current_time()
    return Expiry.EXPIRED


def _expire_on_asyncio(
    task: Any, context: object, cancellation: StepRecord, ended_s: Callable[[bytes], float]
) -> Expiry:
    """During a replay, fire the asyncio timeout that most likely cancelled this task's call in an earlier run.

    Asyncio does not list a task's timeouts, so this searches the loop's timers for those that would interrupt the task.
    The one that originally expired first is fired.

    The task's code may instead have cancelled the call itself, with a sleep followed by ``cancel()``. Nothing is fired
    if such a sleep fits the call's original duration, ``cancellation.ms``, and the timeout does not.
    """
    loop = task.get_loop()
    # This private attribute lists the loop's timers. Other loop implementations may lack it.
    scheduled = getattr(loop, "_scheduled", None)
    if scheduled is None:
        return Expiry.UNKNOWN
    # A timeout interrupts the task if it targets the task itself or a future that is waiting for the task.
    waiting_futures, now = futures_waiting_for(task), loop.time()
    # Other tq tasks can share the loop, so keep only the timers that this attempt (`context`) has set.
    timers = [timer for timer in scheduled if not timer.cancelled() and attempt_context_of(timer._context) is context]
    timeouts = [timer for timer in timers if _target_of(timer) in waiting_futures and not _is_sleep(timer)]
    # Look for an ordinary sleep that is short enough to have ended before the original cancellation.
    may_cancel_after_sleep = any(
        _is_sleep(timer) and timer.when() - now <= cancellation.ms / 1000 + SLACK_S for timer in timers
    )
    if not timeouts:
        return Expiry.UNKNOWN if may_cancel_after_sleep else Expiry.REMOVED
    # Estimate when each timeout originally expired. It was set when the previous step of its coroutine ended, and
    # `ended_s` returns that time. A replay takes almost no time, so all timers were just set, and `timer.when()`
    # differs between them only by their durations.
    timer = min(timeouts, key=lambda timer: ended_s(timer._context.get(PREVIOUS_STEP_KEY, b"")) + timer.when())
    # This timeout is longer than the call originally ran, so the sleep is the more likely cause.
    if may_cancel_after_sleep and timer.when() - now > cancellation.ms / 1000 + SLACK_S:
        return Expiry.UNKNOWN
    owner = getattr(timer._callback, "__self__", None)
    if hasattr(owner, "_host_task"):  # An anyio cancel scope.
        owner.deadline = now  # type: ignore[union-attr]
    else:
        # Run the timer's callback now, and keep the loop from running it again.
        callback, args = timer._callback, timer._args
        timer.cancel()
        callback(*args)
    return Expiry.EXPIRED


def _is_sleep(timer: Any) -> bool:
    """Return whether an asyncio timer belongs to ``asyncio.sleep``, judging by its private callback's name."""
    return getattr(timer._callback, "__name__", "") == "_set_result_unless_cancelled"


def _target_of(timer: Any) -> Any:
    """Return the task or future that a timeout's timer interrupts, or None for other timers."""
    if getattr(timer._callback, "__name__", "") == "_release_waiter":  # `wait`, and `wait_for` on Python 3.11.
        return timer._args[0]
    owner = getattr(timer._callback, "__self__", None)
    if isinstance(owner, sys.modules["asyncio"].Timeout):
        return owner._task
    return getattr(owner, "_host_task", None)  # An anyio cancel scope stores its task there.
