"""Finds the event loop timeouts of a durable task's function, and repeats their cancellations in a replay.

A timeout such as ``asyncio.timeout`` would restart on every replay, so a task must not be suspended while it has one.
Every timer that the function has set outside its steps counts as a timeout, unless it is known to be a plain sleep or
a library's housekeeping. A form of timeout that tq has never seen therefore costs a worker slot, but is not lost.
"""

import enum
import math
import sys
from collections.abc import Awaitable, Callable, Generator, Iterable
from typing import Any, Final
from weakref import WeakSet

from tq.durable.history.entries import Entry
from tq.durable.replay.branches import PREVIOUS_STEP_KEY
from tq.durable.replay.loops import attempt_context_of, trio_branches, user_frames, with_descendants
from tq.model.step_record import NOT_A_TIMEOUT, Kind, StepRecord
from tq.runtime.asyncio_tasks import futures_waiting_for
from tq.runtime.asyncio_timers import Timer, list_timers, track_timers
from tq.runtime.coroutine_stacks import coroutine_frames
from tq.runtime.trio_scopes import enclosing_timeouts
from tq.util.event_loop import current_loop_library, current_loop_task

# The places where `async def` handlers run. A wait in a thread searches them for a timeout around that thread.
_handler_loops: Final[WeakSet[Any]] = WeakSet()
_handler_nurseries: Final[WeakSet[Any]] = WeakSet()


def track_timeouts(loop: Any) -> None:
    """Register an asyncio loop on which handlers will run, so that their timeouts can be found."""
    if loop not in _handler_loops:
        track_timers(loop)
        _handler_loops.add(loop)


def track_trio_timeouts(nursery: Any) -> None:
    """Register a trio nursery in which handlers will run, so that their timeouts can be found."""
    _handler_nurseries.add(nursery)


def has_scope_deadline() -> bool:
    """Return whether the calling coroutine is inside a trio or anyio cancel scope that has a deadline."""
    library = current_loop_library()
    scopes: Any = None if library is None else sys.modules.get("trio" if library == "trio" else "anyio")
    return scopes is not None and bool(scopes.current_effective_deadline() < math.inf)


def has_loop_timeout(context: object) -> bool:
    """Return whether any branch of this attempt's function has an active timeout outside its steps.

    If the running loop's timers cannot be listed, the result is True. That is safe, because it only prevents the task
    from being suspended.
    """
    library = current_loop_library()
    if library == "trio":
        return _has_trio_timeout(trio_branches(context), context)
    if library == "asyncio":
        timers = attempt_timers(sys.modules["asyncio"].get_running_loop(), context)
        return timers is None or any(map(_may_be_timeout, timers))
    timers = [timer for loop in list(_handler_loops) for timer in attempt_timers(loop, context) or ()]
    tasks = with_descendants(task for nursery in list(_handler_nurseries) for task in nursery.child_tasks)
    return any(map(_may_be_timeout, timers)) or _has_trio_timeout(tasks, context)


def attempt_timers(loop: Any, context: object) -> list[Timer] | None:
    """Return the asyncio timers that this attempt's function has set outside its steps, or None if they are unknown."""
    timers = list_timers(loop)
    return None if timers is None else [timer for timer in timers if attempt_context_of(timer.variables) is context]


def _may_be_timeout(timer: Timer) -> bool:
    return not timer.is_sleep() and not timer.is_housekeeping()


def _has_trio_timeout(tasks: Iterable[Any], context: object) -> bool:
    for task in tasks:
        if attempt_context_of(task.context) is context and (scopes := enclosing_timeouts(task)):
            frames = coroutine_frames(task.coro)
            # A task without user code, such as a client's connection, has no timeouts that the function set.
            if frames and not user_frames(frames):
                continue
            # Trio implements a sleep with a cancel scope.
            sleeps = sum(frame.f_code is sys.modules["trio"].sleep_until.__code__ for frame in frames)
            if len(scopes) > sleeps:
                return True
    return False


# ---- Expiring a timeout ------------------------------------------------------------------------------
# Expires the event loop timeout that cancelled a call in an earlier run, so that a replay does not wait for it.
#
# If the timeout cannot be identified, the replay waits for it.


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
    if timers is None:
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


# ---- Absorbed cancellations --------------------------------------------------------------------------
# Replays a step whose function caught a cancellation on asyncio, and then returned a value or raised another error.
#
# Asyncio raises a cancellation only once, so the caller receives the step's outcome. A replay does not run the
# function, and the same cancellation would reach the caller instead. The step's record therefore notes that the
# function *absorbed* it, and a replay absorbs it too.
#
# Trio needs none of this. It raises the cancellation again when the outcome is delivered, and that is recorded.


class CancellationWatch:
    """An awaitable that wraps a step's coroutine on asyncio, and observes the cancellations that it receives.

    The task's count of cancellation requests is not enough, because the function may call ``uncancel``.

    Attributes:
        has_caught: Whether a cancellation was raised in the coroutine, and did not propagate out of it.
        pending_requests: How many of the requests behind those cancellations the coroutine has left pending.
    """

    def __init__(self, awaitable: Awaitable[Any]) -> None:
        self.has_caught = False
        self.pending_requests = 0
        self._awaitable = awaitable

    def __await__(self) -> Generator[Any, Any, Any]:
        cancelled, task = sys.modules["asyncio"].CancelledError, current_loop_task()
        requests_before = task.cancelling()
        iterator = self._awaitable.__await__()
        resume: Any = iterator.send
        argument: Any = None
        try:
            while True:
                future = resume(argument)
                try:
                    resume, argument = iterator.send, (yield future)
                except BaseException as error:  # noqa: BLE001 - it is raised in the coroutine
                    self.has_caught |= isinstance(error, cancelled)
                    # Drop this frame, or it would follow the function's own and count as the error's location.
                    BaseException.with_traceback(error, error.__traceback__ and error.__traceback__.tb_next)
                    resume, argument = iterator.throw, error
        except StopIteration as stop:
            return stop.value
        except cancelled:
            self.has_caught = False
            raise
        finally:
            if self.has_caught:
                self.pending_requests = max(0, task.cancelling() - requests_before)


def absorb_again(entry: Entry | None, error: BaseException, absorbed_count: int) -> bool:
    """Return whether a replayed call must ignore ``error``, after it has ignored ``absorbed_count`` cancellations."""
    if entry is None or entry.step.absorbed_cancellations is None or entry.step.kind is Kind.CUT:
        return False
    if current_loop_library() != "asyncio" or not isinstance(error, sys.modules["asyncio"].CancelledError):
        return False
    if entry.step.absorbed_cancellations:
        # A step without an outcome continues in this run, so further cancellations are new.
        return entry.end_order is not None or absorbed_count < entry.step.absorbed_cancellations
    # The function withdrew the request, or it only had a timeout of its own. In the second case, only new events can
    # cancel the call: those of a retry, or those that arrive before the step has an outcome.
    if entry.failed_attempt is not None or entry.end_order is None:
        return False
    current_loop_task().uncancel()
    return True
