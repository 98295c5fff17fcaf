"""Plain handlers in a simulated world: they run in the thread that drives it, on a
stack, and take no time of their own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import attrs

from tq.errors import WaitTimeout
from tq.protocol.outcomes import AttemptOutcome
from tq.testing.progress import Drive, DrivingChannel
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.attempts.outcomes import STOPPED_OUTCOME
from tq.worker.durable.branches import run_in_new_branch
from tq.worker.executors.invoke import invoke
from tq.worker.handlers import Handler

FinishCallback = Callable[[RunningAttempt, AttemptOutcome], None]


class EndlessHandler(BaseException):
    """A handler keeps the test from going on."""


class VirtualEvent:
    """Plays ``threading.Event`` for a handler that waits to be cancelled."""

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
    """A handler that runs. ``stops``: Stopped is to be raised in it."""

    attempt: RunningAttempt
    thread_id: int
    should_stop: bool = False


@attrs.frozen(eq=False)
class QueuedAttempt:
    """A handler that is to run."""

    attempt: RunningAttempt
    done: FinishCallback
    is_paused: Callable[[], bool]


class SyncHandlers:
    """
    Args:
        drive: lets things happen that a handler waits for. idle: lets time pass.
        errors: what handlers raise is put there, with the ids of their tasks.
        away: round what users wrote: other threads may let the world go on.
    """

    def __init__(
        self, drive: Drive, idle: Drive, errors: Any, away: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self.queued: list[QueuedAttempt] = []
        self._release_turn = away
        self._drive = drive
        self._idle = idle
        self._errors = errors
        self._stack: list[HandlerFrame] = []

    def start(self, job: RunningAttempt, done: FinishCallback, is_held: Callable[[], bool]) -> None:
        """Run it soon, but not while ``is_held``."""
        self.queued.append(QueuedAttempt(job, done, is_held))

    def stop(self, job: RunningAttempt) -> None:
        """Tell it to end, when it lets anything happen."""
        for frame in self._stack:
            if frame.attempt is job:
                frame.should_stop = True

    @property
    def stack(self) -> list[RunningAttempt]:
        """Those that run, the innermost last."""
        return [frame.attempt for frame in self._stack]

    def is_running_in(self, thread: int) -> bool:
        """One runs in this thread."""
        return any(frame.thread_id == thread for frame in self._stack)

    def run_one(self, thread: int) -> bool:
        """Run the next to its end, in this thread. False: there is none."""
        waiting = next((one for one in self.queued if not one.is_paused()), None)
        if waiting is None:
            return False
        self.queued.remove(waiting)
        waiting.done(waiting.attempt, self._run(waiting.attempt, thread))
        return True

    def raise_stopped(self, thread: int) -> None:
        """Raise Stopped if the innermost was told to end, and runs in this thread."""
        frame = next((frame for frame in reversed(self._stack) if frame.thread_id == thread), None)
        if frame is not None and frame.should_stop:
            frame.should_stop = False
            raise Stopped

    def _run(self, job: RunningAttempt, thread: int) -> AttemptOutcome:
        if job.context.cancelled:
            return STOPPED_OUTCOME
        job.context.wait_by(VirtualEvent(self._idle))
        if job.context.channel is not None:
            job.context.channel = DrivingChannel(job.context.channel, self._drive)
        frame = HandlerFrame(job, thread)
        self._stack.append(frame)
        try:
            with self._release_turn(), _without_asyncio_loop():
                said = run_in_new_branch(lambda: invoke(self._with_error_recording(job), job.payload, job.context))
        except Stopped:
            return STOPPED_OUTCOME
        finally:
            self._stack.remove(frame)
        if self._errors and isinstance(self._errors[-1][1], KeyboardInterrupt):
            raise self._errors.pop()[1]  # it is for the test, not for the handler
        if self._errors and isinstance(self._errors[-1][1], EndlessHandler):
            raise WaitTimeout(str(self._errors.pop()[1]))
        return said

    def _with_error_recording(self, job: RunningAttempt) -> Handler:
        """The handler, which remembers what it raises."""
        function, id, errors = job.handler.function, job.context.id, self._errors

        def run(payload: bytes, context: Any) -> Any:
            try:
                return function(payload, context)
            except Stopped:
                raise
            except BaseException as error:
                errors.append((id, error))
                raise

        return attrs.evolve(job.handler, function=run)


@contextmanager
def _without_asyncio_loop() -> Iterator[None]:
    """Where a coroutine of the test drives, its asyncio loop runs in this thread. In a worker none does, so that plain
    handlers may call ``asyncio.run`` or use Django's database."""
    loop = asyncio._get_running_loop()
    if loop is None:
        yield
        return
    task = asyncio.current_task(loop)
    if task is not None:
        asyncio._leave_task(loop, task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(loop, task)
