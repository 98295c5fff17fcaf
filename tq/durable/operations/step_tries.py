"""Retries and timeouts for a single step, where each call of the step's function is a *try*.

A failed try is stored before its backoff begins. Its record has the number of failed tries and the backoff, so a later
run continues both. A try that a crash interrupts has no record and does not count.

The task function sees only the last try's outcome. Until then the call is open, like a step that is running.

A failed try is not progress. Otherwise it would reset the task's attempt count, and the task could retry forever. After
the last try, a record resets the count of tries, so that the task's next attempt has all of them again.

After ``pause_on`` has paused the task, the count stays, so that each try of the task makes one call. Once the step
raises an error that does not match, the tries from before the pause no longer count.
"""

import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from traceback import walk_tb
from types import FrameType
from typing import Any, Final

import attrs

from tq.attempt.outcomes import outcome_of_error
from tq.attempt.timed_try import TIMED_TRY, TimedTry
from tq.calls.effects import Effect, Effects
from tq.client.specs import encode_retry
from tq.client.task_records import Retry, with_short_default
from tq.client.validation import duration_ms
from tq.durable.context import CURRENT
from tq.durable.open_steps import track_abandoned_thread
from tq.durable.operations.effects import async_sleep, flush_step_log
from tq.durable.operations.keys import digest
from tq.durable.operations.sleep import wait_until
from tq.durable.operations.step_call import StepCall
from tq.durable.operations.step_limits import Paused, Resumption, StepLimits
from tq.durable.replay.warnings import warn_failed_try
from tq.model import step_record
from tq.model.enums import FAIL
from tq.model.reports import FailureBody
from tq.model.step_record import Kind
from tq.runtime.frames import frames_from, thread_frame
from tq.system import RealClock
from tq.util.event_loop import current_loop_library
from tq.util.interrupt_safe import Event, new_lock
from tq.util.libraries import list_hooks
from tq.util.running_task import CURRENT_TRY
from tq.util.units import Seconds
from tq.util.warn_once import OnceLogger
from tq.verdicts import Stopped, parts_of
lazy from tq.attempt.interrupt import interrupt, release_leaked_locks

MESSAGE_CHARS_MAX: Final = 1_000  # Of the error message that is stored with a failed try.
_BLOCKED_STEPS: Final = OnceLogger()
NEXT_TRY: Final[ContextVar[Callable[[BaseException], int | None] | None]] = ContextVar("tq_next_try", default=None)
"""Returns the backoff before the running step's next try if it raises this error, or None if the step then gives up."""


@attrs.frozen
class TryPolicy:
    """How often and for how long a step is tried."""

    retry: Retry
    timeout_ms: int | None

    @classmethod
    def from_options(cls, retry: Retry | None, timeout: Seconds | None) -> TryPolicy:
        """Validate the options of ``step``. Raises ``InvalidRequest``."""
        if retry is not None:
            encode_retry(retry)  # This validates the policy.
        timeout_ms = None if timeout is None else duration_ms("timeout", timeout, 1)  # The minimum is 1 ms.
        return cls(with_short_default(retry or Retry(max_attempts=1)), timeout_ms)

    def backoff_ms(self, failed_tries: int, step_id: bytes) -> int:
        """Return the delay before a step's next try, after ``failed_tries`` failures.

        The delay grows exponentially up to the policy's cap. The jitter is computed from a hash of the step's ID and
        the number of failures instead of a random number, so it is the same in every run.
        """
        retry = self.retry
        seconds = retry.backoff_base
        for _ in range(failed_tries - 1):
            seconds = min(seconds * retry.factor, retry.cap)
        fraction = int.from_bytes(digest(step_id, str(failed_tries).encode())[:4], "big") / 2**32
        return round(min(seconds, retry.cap) * (1 + retry.jitter * (2 * fraction - 1)) * 1000)


def run_tries(
    call: StepCall, policy: TryPolicy, function: Callable[[], Any], limits: StepLimits | None
) -> Effects[Any]:
    """Call a step's function until it succeeds, and record and return its result. Raises the last call's error.

    A backoff counts from the time at which its record was stored. The task may be suspended during a backoff.

    Each try first waits for the step's ``limits``. A try that pauses a limit is repeated, and is not recorded.
    """
    step_log = call.step_log
    # The function is called for a `def` step, and awaited for an `async def` step.
    blocking, awaited = partial(_call_in_this_thread, function), function
    if policy.timeout_ms is not None:
        blocking = partial(call_with_timeout, function, call.name, policy.timeout_ms, lambda: step_log.now_ms)
        awaited = partial(await_with_timeout, function, call.name, policy.timeout_ms)
    one_try = Effect(blocking, partial(call.await_function, awaited))
    # If an earlier run stored a failed try, continue with its count and its wake-up time.
    failed_tries, wake_ms = (call.record.tries, call.ends_ms or 0) if call.kind is Kind.TRY else (0, 0)
    may_pause = step_log.rule.pause_on is not None
    was_paused = call.key in step_log.history.paused_steps or (step_log.was_paused and may_pause)
    tries_before_pause = failed_tries if was_paused else 0
    has_paused = False
    while True:
        try:
            with nullcontext() if step_log.unwinding is None else step_log.unwinding.delaying_cancellation(call):
                if failed_tries or has_paused:
                    yield from wait_until(call, wake_ms, [Resumption(step_log)] if has_paused else ())
                if limits is not None:
                    yield from limits.acquire(call)
        except BaseException as error:
            if not call.absorbs(error):
                raise
            continue
        # The step counts as running inside `with call`.
        with nullcontext() if limits is None else limits.refunding_if_unused(), call:
            # Partial results that the function streams are labelled with this count, so that readers notice a retry.
            token = CURRENT_TRY.set(failed_tries)
            next_token = NEXT_TRY.set(partial(_predict_backoff_ms, call, policy, failed_tries + 1, tries_before_pause))
            try:
                value = (yield one_try) if limits is None else (yield from limits.run_try(one_try))
            except Exception as error:
                if policy.timeout_ms is not None and isinstance(error, TimeoutError):
                    call.note_interruption()
                failed_tries += 1
                if tries_before_pause and failed_tries >= policy.retry.max_attempts:
                    call.stop_if_pausing(error)
                    failed_tries, tries_before_pause = failed_tries - tries_before_pause, 0
                backoff_ms = _record_failed_try(call, policy, failed_tries, error)
                if backoff_ms is None:
                    raise
            else:
                if value.__class__ is not Paused:
                    return call.record_result(value)
                has_paused, wake_ms = True, value.wake_ms
                continue
            finally:
                CURRENT_TRY.reset(token)
                NEXT_TRY.reset(next_token)
            # Store the failed try inside the block, because a task with a running step cannot be suspended.
            yield flush_step_log(step_log)
        has_paused, wake_ms = False, step_log.stored_ms + backoff_ms


def _call_in_this_thread(function: Callable[[], Any]) -> Any:
    if CURRENT_TRY.get():
        for hooks in list_hooks():
            hooks.before_step_retry()
    return function()


def _predict_backoff_ms(
    call: StepCall, policy: TryPolicy, failed_tries: int, tries_before_pause: int, error: BaseException
) -> int | None:
    if failed_tries >= policy.retry.max_attempts:
        failed_tries -= tries_before_pause
    kind, body = outcome_of_error(error, call.step_log.context.give_up_on)
    if kind != FAIL or not isinstance(error, Exception) or failed_tries >= policy.retry.max_attempts:
        return None
    failure = FailureBody.decode(body)
    return None if failure.is_permanent else _choose_backoff_ms(call, policy, failed_tries, failure)


def _choose_backoff_ms(call: StepCall, policy: TryPolicy, failed_tries: int, failure: FailureBody) -> int:
    return policy.backoff_ms(failed_tries, call.step_id()) if failure.retry_after_ms is None else failure.retry_after_ms


def _record_failed_try(call: StepCall, policy: TryPolicy, failed_tries: int, error: Exception) -> int | None:
    """Record a failed try. Return the backoff in milliseconds, or None to give up."""
    context = call.step_log.context
    if context.cancelled:
        return None
    # Classify the error as for a whole task.
    kind, body = outcome_of_error(error, context.give_up_on)
    if kind != FAIL:  # The step has snoozed the task.
        return None
    failure = FailureBody.decode(body)
    record = step_record.encode_try(call.key, call.name, call.elapsed_ms)
    if failure.is_permanent or failed_tries >= policy.retry.max_attempts:
        call.stop_if_pausing(error)
        if failed_tries > 1 or (call.kind is Kind.TRY and call.record.tries):
            call.append(record, continues=False, tries=0)
        return None
    backoff_ms = _choose_backoff_ms(call, policy, failed_tries, failure)
    # The error is stored as [type, message, traceback], with an empty traceback.
    fields = [failure.error.type, failure.error.message[:MESSAGE_CHARS_MAX], ""]
    call.append(record, continues=False, tries=failed_tries, for_ms=backoff_ms, error=fields)
    warn_failed_try(context, call.name, failed_tries, failure.error, backoff_ms)
    return backoff_ms


# ---- Timeouts ----------------------------------------------------------------------------------------
# The time limit for one call of a step's function.
#
# A coroutine is cancelled. A blocking call cannot be, so a ``def`` step with a time limit runs in a thread of its own.
# When the limit expires, that thread is abandoned, and receives ``Stopped`` as soon as it runs Python code again.
#
# The programs that the try has started are ended too. The error is raised only when they have exited, so that the next
# try does not overlap them.


POLL_S: Final = 0.05  # The worker can interrupt the waiting thread only between two waits.
ABANDONED_THREADS_MAX: Final = 64  # Per process. Beyond this, a timeout is raised only when its thread has exited.

_abandoned: Final[set[threading.Thread]] = set()


def _timeout_error(name: str, timeout_ms: int) -> TimeoutError:
    return TimeoutError(f"step {name} did not finish within its `timeout` of {timeout_ms / 1000:g} s")


async def await_with_timeout(function: Callable[[], Awaitable[Any]], name: str, timeout_ms: int) -> Any:
    """Await the function on trio or asyncio. Cancel it and raise ``TimeoutError`` if it takes too long."""
    timed_try = TimedTry(timeout_ms)
    token = TIMED_TRY.set(timed_try)
    try:
        value = await _await_or_cancel(function, name, timeout_ms)
    except BaseException as error:
        timed_try.close()
        parts, context = list(parts_of(error)), CURRENT.get(None)
        if (context is not None and context.cancelled) or not all(isinstance(e, Exception | Stopped) for e in parts):
            raise
        await _await_programs(timed_try)
        # Code that the cancellation has not reached sees the end of its program instead.
        is_stopped = timed_try.has_expired and any(isinstance(part, Stopped) for part in parts)
        if is_stopped or (timed_try.has_cut_short and not isinstance(error, TimeoutError)):
            raise _timeout_error(name, timeout_ms) from error
        raise
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
            TIMED_TRY.reset(token)
    timed_try.close()
    await _await_programs(timed_try)
    if timed_try.has_cut_short:  # The result may reflect a program's partial work.
        raise _timeout_error(name, timeout_ms)
    return value


async def _await_programs(timed_try: TimedTry) -> None:
    while timed_try.is_ending_programs:
        await async_sleep(POLL_S)


async def _await_or_cancel(function: Callable[[], Awaitable[Any]], name: str, timeout_ms: int) -> Any:
    # The running library is already imported, so take it from `sys.modules` instead of importing both.
    if current_loop_library() == "trio":
        with sys.modules["trio"].move_on_after(timeout_ms / 1000):
            return await function()
        raise _timeout_error(name, timeout_ms)
    asyncio = sys.modules["asyncio"]
    timeout = asyncio.timeout(timeout_ms / 1000)
    try:
        async with timeout:
            return await function()
    except TimeoutError as error:
        # Unless this timeout has expired, the function raised the TimeoutError itself, so it propagates unchanged.
        if timeout.expired():
            raise _timeout_error(name, timeout_ms) from error.__cause__
        raise


def call_with_timeout(function: Callable[[], Any], name: str, timeout_ms: int, now_ms: Callable[[], int]) -> Any:
    """Call the function in a new thread. Abandon it and raise ``TimeoutError`` if it takes too long.

    The wait for the thread is limited in real time. The call's duration is also measured with ``now_ms``, the worker's
    clock, which is virtual under ``tq.testing``. Exceeding the limit on either clock is a timeout.

    An interrupt of the caller is passed on to the thread, and is raised only when the thread has ended or timed out.
    The task's cleanup or its successor could otherwise overtake a request that the step is still making.
    """
    for hooks in list_hooks():
        function = hooks.wrap_for_thread(function, is_step=True)
    with TIMED_TRY.set(timed_try := TimedTry()):
        thread, clock = _StepThread(function, now_ms), RealClock()
    deadline_ms = clock.monotonic_ms() + timeout_ms

    def wait() -> None:
        while thread.is_alive() and (left_ms := deadline_ms - clock.monotonic_ms()) > 0:
            if thread.finished.wait(min(left_ms / 1000, POLL_S)):
                return

    try:
        thread.start()
        wait()
    except Stopped:
        thread.abandon()
        wait()
        raise
    finally:
        if is_abandoned := thread.abandon():
            track_abandoned_thread(thread)
    if is_abandoned or thread.elapsed_ms > timeout_ms:
        timed_try.expire()
        # If too many abandoned threads are still blocked, wait, so that retries cannot start ever more threads.
        while thread in _abandoned and len(_abandoned) > ABANDONED_THREADS_MAX:
            thread.finished.wait(POLL_S)
        error = _timeout_error(name, timeout_ms)
        _explain_block(name, thread.last_frames, error)
        raise error
    if thread.error is not None:
        _explain_block(name, [frame for frame, _line in walk_tb(thread.error.__traceback__)], thread.error)
        raise thread.error
    return thread.value


def _explain_block(name: str, frames: list[FrameType], error: BaseException) -> None:
    """Report why a library has blocked a step's thread in the error, and in the log because a retry hides that."""
    for hooks in list_hooks():
        if cause := hooks.explain_blocked_step(name, frames):
            error.add_note(f"tq: {cause}")
            _BLOCKED_STEPS.warn(name, "tq: %s", cause)
    frames.clear()  # They would keep the step's variables alive.


class _StepThread(threading.Thread):
    """A thread that calls a step's function once, with the caller's context variables."""

    def __init__(self, function: Callable[[], Any], now_ms: Callable[[], int]) -> None:
        super().__init__(name="tq-step", daemon=True)
        self.finished = Event()
        self.value: Any = None
        self.error: BaseException | None = None
        self.elapsed_ms = 0
        self.last_frames: list[FrameType] = []  # The stack at the time when the thread was abandoned.
        self._function = function
        self._now_ms = now_ms
        self._variables = copy_context()
        # The thread must take this lock before it exits, and ``abandon`` holds it while interrupting the thread.
        # Otherwise the thread could exit first, and a new thread with the same ID could receive the interrupt.
        self._exit_lock = new_lock()
        self._has_returned = False
        self._is_abandoned = False
        self._clean_up: Callable[[], None] | None = None  # Set if the thread was interrupted.

    def run(self) -> None:
        """Call the function and signal its end, even if ``abandon`` raises ``Stopped`` in this thread at any point.

        ``Stopped`` can interrupt the first ``_finish`` or prevent it from starting. It arrives at most once, so the
        second ``_finish`` always completes.
        """
        with suppress(Stopped):
            if not self._is_abandoned:
                self._call()
            self._finish()
            return
        self._finish()

    def _call(self) -> None:
        """Run the step's function, and keep its result or exception and its duration for the waiting thread."""
        started_ms = self._now_ms()
        try:
            self.value = self._variables.run(self._function)
        except BaseException as error:  # noqa: BLE001 - the calling thread raises it
            self.error = error
        self.elapsed_ms = self._now_ms() - started_ms

    def _finish(self) -> None:
        """Record that the function has ended, which prevents any further interrupt, and wake the caller."""
        with self._exit_lock:
            self._has_returned = True
            # If the thread had timed out, it stops counting toward the limit on abandoned threads.
            _abandoned.discard(self)
        if self._clean_up is not None:
            self._clean_up()
        try:
            for hooks in list_hooks():
                hooks.end_step_thread(self.value)
        finally:
            self.finished.set()

    def abandon(self) -> bool:
        """Interrupt the function unless it has returned, and return whether it was unfinished.

        The thread is listed in ``_abandoned`` until it exits, which limits the number of blocked threads. A thread that
        has not started yet has no ``ident`` and needs no interrupt, because it will not call the function.
        """
        with self._exit_lock:
            if self._has_returned:
                return False
            was_abandoned, self._is_abandoned = self._is_abandoned, True
            if self.ident is not None and not was_abandoned:
                _abandoned.add(self)
                self._clean_up = release_leaked_locks
                self.last_frames = list(frames_from(thread_frame(self.ident)))
                interrupt(self.ident)
            return True
