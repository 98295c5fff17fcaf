"""The time limit for one call of a step's function.

A coroutine is cancelled. A blocking call cannot be, so a ``def`` step with a time limit runs in a thread of its own.
When the limit expires, that thread is abandoned, and receives ``Stopped`` as soon as it runs Python code again.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Awaitable, Callable, Iterable, Sized
from contextlib import suppress
from contextvars import copy_context
from traceback import walk_tb
from typing import Any, Final

from tq.app.django.connections import explain_pool_wait, find_django_connections, is_waiting_for_pool
from tq.app.django.context import with_django_context
from tq.runtime.frames import frames_from, thread_frame
from tq.system import RealClock
from tq.util.event_loop import current_loop_library
from tq.util.interrupt_safe import Event, new_lock
from tq.verdicts import Stopped
from tq.worker.attempts.open_steps import track_abandoned_thread

POLL_S: Final = 0.05  # The worker can interrupt the waiting thread only between two waits.
ABANDONED_THREADS_MAX: Final = 64  # Per process. Beyond this, a timeout is raised only when its thread has exited.

_abandoned: Final[set[threading.Thread]] = set()


def _timeout_error(name: str, timeout_ms: int) -> TimeoutError:
    return TimeoutError(f"step {name} did not finish within its `timeout` of {timeout_ms / 1000:g} s")


async def await_with_timeout(function: Callable[[], Awaitable[Any]], name: str, timeout_ms: int) -> Any:
    """Await the function on trio or asyncio. Cancel it and raise ``TimeoutError`` if it takes too long."""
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
    """
    thread, clock = _StepThread(with_django_context(function), now_ms), RealClock()
    deadline_ms = clock.monotonic_ms() + timeout_ms
    try:
        thread.start()
        while not thread.finished.is_set() and (left_ms := deadline_ms - clock.monotonic_ms()) > 0:
            thread.finished.wait(min(left_ms / 1000, POLL_S))
    finally:
        if is_abandoned := thread.abandon():
            track_abandoned_thread(thread)
    if is_abandoned or thread.elapsed_ms > timeout_ms:
        # If too many abandoned threads are still blocked, wait, so that retries cannot start ever more threads.
        while thread in _abandoned and len(_abandoned) > ABANDONED_THREADS_MAX:
            thread.finished.wait(POLL_S)
        error = _timeout_error(name, timeout_ms)
        if thread.was_waiting_for_pool:
            explain_pool_wait(name, error)
        raise error
    if thread.error is not None:
        if is_waiting_for_pool(frame for frame, _line in walk_tb(thread.error.__traceback__)):
            explain_pool_wait(name, thread.error)
        raise thread.error
    return thread.value


class _StepThread(threading.Thread):
    """A thread that calls a step's function once, with the caller's context variables."""

    def __init__(self, function: Callable[[], Any], now_ms: Callable[[], int]) -> None:
        super().__init__(name="tq-step", daemon=True)
        self.finished = Event()
        self.value: Any = None
        self.error: BaseException | None = None
        self.elapsed_ms = 0
        self.was_waiting_for_pool = False  # At the time when the thread was abandoned.
        self._function = function
        self._now_ms = now_ms
        self._variables = copy_context()
        # The thread must take this lock before it exits, and ``abandon`` holds it while interrupting the thread.
        # Otherwise the thread could exit first, and a new thread with the same ID could receive the interrupt.
        self._exit_lock = new_lock()
        self._has_returned = False
        self._clean_up: Callable[[], None] | None = None  # Set if the thread was interrupted.

    def run(self) -> None:
        """Call the function and signal its end, even if ``abandon`` raises ``Stopped`` in this thread at any point.

        ``Stopped`` can interrupt the first ``_finish`` or prevent it from starting. It arrives at most once, so the
        second ``_finish`` always completes.
        """
        with suppress(Stopped):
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
            # Django's connection pool never reclaims the connection of a thread that has exited.
            for connection in find_django_connections():
                # The caller has yet to read a lazy result, which may need a cursor. A pool keeps its connections open.
                is_lazy = isinstance(self.value, Iterable) and not isinstance(self.value, Sized)
                if not is_lazy or getattr(connection, "pool", None) is not None:
                    connection.close()
        finally:
            self.finished.set()

    def abandon(self) -> bool:
        """Interrupt the function unless it has returned, and return whether it was unfinished.

        The thread is listed in ``_abandoned`` until it exits, which limits the number of blocked threads. A thread that
        never started has no ``ident`` and needs no interrupt.
        """
        from tq.worker.executors.interrupt import interrupt, release_leaked_locks  # Only workers need ctypes.

        with self._exit_lock:
            if self._has_returned:
                return False
            if self.ident is not None:
                _abandoned.add(self)
                self._clean_up = release_leaked_locks
                self.was_waiting_for_pool = is_waiting_for_pool(frames_from(thread_frame(self.ident)))
                interrupt(self.ident)
            return True
