"""Expires the event loop timeout that cancelled a call in an earlier run, so that a replay does not wait for it.

If the timeout cannot be identified, the replay waits for it.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Callable
from typing import Any, Final

from tq.model.step_record import NOT_A_TIMEOUT, StepRecord
from tq.runtime.asyncio_tasks import WAITERS, futures_waiting_for
from tq.runtime.asyncio_timers import Timer
from tq.runtime.trio_scopes import enclosing_timeouts
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.worker.durable.branches import PREVIOUS_STEP_KEY
from tq.worker.durable.loop_timers import attempt_timers

SLACK_S: Final = 1.0  # How much later than its deadline a timer may have cancelled a call.


class Expiry(enum.Enum):
    """The result of an attempt to expire a timeout."""

    EXPIRED = enum.auto()
    REMOVED = enum.auto()  # Nothing will cancel the call.
    UNKNOWN = enum.auto()  # Something else may cancel the call.


def expired_timeout_depth() -> int | None:
    """Return the nesting depth of the outermost expired trio timeout around the caller, where 0 is the innermost.

    The depth is stored with a cancelled call, so that a replay can expire the same timeout without waiting for it.
    Return ``NOT_A_TIMEOUT`` if no timeout has expired. Return None if the timeouts cannot be inspected, as on asyncio.
    """
    scopes = enclosing_timeouts(current_loop_task()) if current_loop_library() == "trio" else None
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


def _expire_on_trio(task: Any, depth: int | None) -> Expiry:
    """Expire the trio cancel scope that cancelled this task's call in an earlier run.

    ``depth`` is its recorded position among the enclosing timeouts, counted from the innermost. If that position is
    unknown or no longer exists, the scope with the earliest deadline is expired.
    """
    scopes = enclosing_timeouts(task)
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

    The task's code may instead have cancelled the call itself, after a sleep or from a timer of its own. Nothing is
    fired if such a timer fits the call's original duration, ``cancellation.ms``, and the timeout does not.
    """
    timers = attempt_timers(task.get_loop(), context)
    if timers is None or not WAITERS.is_available():
        return Expiry.UNKNOWN
    # A timeout interrupts the task if it targets the task itself or a future that is waiting for the task.
    waiting_futures, now = set(futures_waiting_for(task)), task.get_loop().time()

    def fits(timer: Timer) -> bool:
        """Return whether the timer is short enough to have expired before the original cancellation."""
        return bool(timer.when - now <= cancellation.ms / 1000 + SLACK_S)

    timeouts = [timer for timer in timers if not waiting_futures.isdisjoint(timer.interrupts())]
    # The timer of `as_completed` stays set after the function has left the loop, so other timeouts take precedence.
    if not any(map(fits, timeouts)):
        timeouts += [timer for timer in timers if not waiting_futures.isdisjoint(timer.abandons())]
    others = [timer for timer in timers if not timer.interrupts() and not timer.abandons()]
    may_cancel_itself = any(map(fits, others))
    if not timeouts:
        # A timer that is not a sleep may be a timeout that was not recognized, and that started before the call.
        is_removed = not may_cancel_itself and all(timer.is_sleep() for timer in others)
        return Expiry.REMOVED if is_removed else Expiry.UNKNOWN
    # Estimate when each timeout originally expired. It was set when the previous step of its coroutine ended, and
    # `ended_s` returns that time. A replay takes almost no time, so all timers were just set, and `timer.when` differs
    # between them only by their durations.
    timer = min(timeouts, key=lambda timer: ended_s(timer.variables.get(PREVIOUS_STEP_KEY, b"")) + timer.when)
    if may_cancel_itself and not fits(timer):
        return Expiry.UNKNOWN
    timer.fire()
    return Expiry.EXPIRED
