"""Runs ``def`` handlers in a simulation: nested on the stack of the thread that drives it, and in zero virtual time."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import attrs

from tq.attempt.outcomes import STOPPED_OUTCOME, LimitsMissing
from tq.durable.replay.branches import run_in_new_branch
from tq.errors import WaitTimeout
from tq.protocol.outcomes import AttemptOutcome
from tq.runtime.asyncio_loop import without_running_loop
from tq.testing.channels import Drive, DrivingChannel, RemainingTime
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.executors.invoke import invoke
from tq.worker.handlers import Handler

FinishCallback = Callable[[RunningAttempt, AttemptOutcome], None]


class EndlessHandler(BaseException):
    """Raised in a handler that keeps waiting and would prevent the test from continuing."""


class VirtualEvent:
    """A replacement for ``threading.Event`` that advances virtual time, used by ``Context.wait_cancelled``."""

    def __init__(self, drive: Drive) -> None:
        self._drive = drive
        self._is_set = False

    def set(self) -> None:
        self._is_set = True

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        self._drive(timeout, self.is_set)
        return self._is_set


@attrs.define(eq=False)
class HandlerFrame:
    """A running handler. ``should_stop`` means that ``Stopped`` must be raised in it."""

    attempt: RunningAttempt
    thread_id: int
    should_stop: bool = False


@attrs.frozen(eq=False)
class QueuedAttempt:
    """An attempt that is waiting to start."""

    attempt: RunningAttempt
    done: FinishCallback
    is_paused: Callable[[], bool]


class SyncHandlers:
    """The executor for ``def`` handlers in a simulation."""

    def __init__(
        self,
        drive: Drive,
        idle: Drive,
        errors: Any,
        let_other_threads_run: Callable[[], AbstractContextManager[None]],
        remaining_ms: RemainingTime,
    ) -> None:
        """Create the executor.

        Args:
            drive: Advances the simulation while a handler waits for the broker.
            idle: Advances the simulation while a handler sleeps.
            errors: Receives ``(task ID, exception)`` for each exception that a handler raises.
            let_other_threads_run: A context manager that lets other threads use the simulation while user code runs.
            remaining_ms: Returns how much further the test has asked to advance the clock.
        """
        self.queued: list[QueuedAttempt] = []
        self._let_other_threads_run = let_other_threads_run
        self._drive = drive
        self._idle = idle
        self._remaining_ms = remaining_ms
        self._errors = errors
        self._stack: list[HandlerFrame] = []
        self._lone_waits = 0  # The number of waits during which no further handler may start.

    def start(self, attempt: RunningAttempt, done: FinishCallback, is_paused: Callable[[], bool]) -> None:
        """Queue an attempt. It does not start while ``is_paused`` returns True."""
        self.queued.append(QueuedAttempt(attempt, done, is_paused))

    def stop(self, attempt: RunningAttempt) -> None:
        """Mark an attempt's running handler, so that ``Stopped`` is raised in it the next time it waits.

        A simulated handler cannot be interrupted at other times, because the simulation runs only during its waits.
        """
        for frame in self._stack:
            if frame.attempt is attempt:
                frame.should_stop = True

    @property
    def stack(self) -> list[RunningAttempt]:
        """The running attempts, innermost last."""
        return [frame.attempt for frame in self._stack]

    def is_running_in(self, thread_id: int) -> bool:
        return any(frame.thread_id == thread_id for frame in self._stack)

    def run_one(self, thread_id: int) -> bool:
        """Run the next queued attempt to completion in this thread. Return False if there is none."""
        next_queued = next((queued for queued in self.queued if not queued.is_paused()), None)
        if next_queued is None or self._lone_waits:
            return False
        self.queued.remove(next_queued)
        next_queued.done(next_queued.attempt, self._run(next_queued.attempt, thread_id))
        return True

    def raise_stopped(self, thread_id: int) -> None:
        """Raise ``Stopped`` if this thread's innermost handler was asked to stop."""
        frame = next((frame for frame in reversed(self._stack) if frame.thread_id == thread_id), None)
        if frame is not None and frame.should_stop:
            frame.should_stop = False
            raise Stopped

    def _drive_alone(self, seconds: float | None, is_done: Callable[[], bool]) -> None:
        self._lone_waits += 1
        try:
            self._drive(seconds, is_done)
        finally:
            self._lone_waits -= 1

    def _run(self, attempt: RunningAttempt, thread_id: int) -> AttemptOutcome:
        """Run one attempt's ``def`` handler in this thread and return its outcome.

        The handler's waits advance virtual time instead of blocking. Ctrl-C, and a handler that waits forever, raise in
        the test instead of only failing the attempt.
        """
        if attempt.context.cancelled:
            return STOPPED_OUTCOME
        attempt.context.use_cancel_event(VirtualEvent(self._idle))
        for context in [each.context for each in (attempt, *attempt.items)]:
            if context.channel is not None:  # A request to the broker must run the simulation until it is answered.
                context.channel = DrivingChannel(
                    context, context.channel, self._drive, self._drive_alone, self._remaining_ms
                )
        # While a handler waits, the simulation can start another handler on the same stack. ``_stack`` tracks these
        # nested handlers, and ``run_in_new_branch`` keeps each from inheriting the step state of the outer one.
        frame = HandlerFrame(attempt, thread_id)
        self._stack.append(frame)
        try:
            # A real worker's threads have no loop, so handlers can call `asyncio.run` or use Django's database.
            with self._let_other_threads_run(), without_running_loop():
                outcome = run_in_new_branch(
                    lambda: invoke(self._with_error_recording(attempt), attempt.payload, attempt.context)
                )
        except Stopped:
            return STOPPED_OUTCOME
        finally:
            self._stack.remove(frame)
        # ``invoke`` has turned any exception into an outcome, so check the recorded errors for those that must reach
        # the test.
        _task_id, last_error = self._errors[-1] if self._errors else (None, None)
        if isinstance(last_error, KeyboardInterrupt):
            self._errors.pop()
            raise last_error
        if isinstance(last_error, EndlessHandler):
            self._errors.pop()
            raise WaitTimeout(str(last_error))
        return outcome

    def _with_error_recording(self, attempt: RunningAttempt) -> Handler:
        function, id, errors = attempt.handler.function, attempt.context.id, self._errors

        def run(payload: bytes, context: Any) -> Any:
            try:
                return function(payload, context)
            # tq raises these itself, so they are not the handler's own errors.
            except Stopped, LimitsMissing:
                raise
            except BaseException as error:
                errors.append((id, error))
                raise

        return attrs.evolve(attempt.handler, function=run)
