"""Plain handlers in a simulated world: they run in the thread that drives it, on a
stack, and take no time of their own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import attrs

from tq.errors import WaitTimeout
from tq.protocol.outcomes import Said
from tq.testing.progress import Drive, DrivingChannel
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import Job
from tq.worker.attempts.outcomes import SAID_STOPPED
from tq.worker.durable.branches import in_own_branch
from tq.worker.executors.invoke import call
from tq.worker.handlers import Handler

Done = Callable[[Job, Said], None]


class Endless(BaseException):
    """A handler keeps the test from going on."""


class Event:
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
class Frame:
    """A handler that runs. ``stops``: Stopped is to be raised in it."""

    job: Job
    thread: int
    stops: bool = False


@attrs.frozen(eq=False)
class QueuedJob:
    """A handler that is to run."""

    job: Job
    done: Done
    is_held: Callable[[], bool]


class PlainHandlers:
    """
    Args:
        drive: lets things happen that a handler waits for. idle: lets time pass.
        errors: what handlers raise is put there, with the ids of their tasks.
        away: round what users wrote: other threads may let the world go on.
    """

    def __init__(
        self, drive: Drive, idle: Drive, errors: Any, away: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self.queued: list[QueuedJob] = []
        self._away = away
        self._drive = drive
        self._idle = idle
        self._errors = errors
        self._stack: list[Frame] = []

    def start(self, job: Job, done: Done, is_held: Callable[[], bool]) -> None:
        """Run it soon, but not while ``is_held``."""
        self.queued.append(QueuedJob(job, done, is_held))

    def stop(self, job: Job) -> None:
        """Tell it to end, when it lets anything happen."""
        for frame in self._stack:
            if frame.job is job:
                frame.stops = True

    @property
    def stack(self) -> list[Job]:
        """Those that run, the innermost last."""
        return [frame.job for frame in self._stack]

    def is_in(self, thread: int) -> bool:
        """One runs in this thread."""
        return any(frame.thread == thread for frame in self._stack)

    def run_one(self, thread: int) -> bool:
        """Run the next to its end, in this thread. False: there is none."""
        waiting = next((one for one in self.queued if not one.is_held()), None)
        if waiting is None:
            return False
        self.queued.remove(waiting)
        waiting.done(waiting.job, self._run(waiting.job, thread))
        return True

    def raise_stopped(self, thread: int) -> None:
        """Raise Stopped if the innermost was told to end, and runs in this thread."""
        frame = next((frame for frame in reversed(self._stack) if frame.thread == thread), None)
        if frame is not None and frame.stops:
            frame.stops = False
            raise Stopped

    def _run(self, job: Job, thread: int) -> Said:
        if job.context.cancelled:
            return SAID_STOPPED
        job.context.wait_by(Event(self._idle))
        if job.context.channel is not None:
            job.context.channel = DrivingChannel(job.context.channel, self._drive)
        frame = Frame(job, thread)
        self._stack.append(frame)
        try:
            with self._away(), _no_loop():
                said = in_own_branch(lambda: call(self._watched(job), job.payload, job.context))
        except Stopped:
            return SAID_STOPPED
        finally:
            self._stack.remove(frame)
        if self._errors and isinstance(self._errors[-1][1], KeyboardInterrupt):
            raise self._errors.pop()[1]  # it is for the test, not for the handler
        if self._errors and isinstance(self._errors[-1][1], Endless):
            raise WaitTimeout(str(self._errors.pop()[1]))
        return said

    def _watched(self, job: Job) -> Handler:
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
def _no_loop() -> Iterator[None]:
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
