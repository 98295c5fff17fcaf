"""Runs the steps of TLS handshakes on a few threads, in the order that completes the most handshakes under overload.

A client waits only a few seconds for its handshake. If thousands were served in order of arrival, each would reach the
front just as its client gives up. New handshakes therefore start newest first, and only when no handshake that has
already started has a step to run.

A thread takes its next step without involving the event loop. ``trio.to_thread`` with a capacity limiter was rejected,
because it starts only one step per thread in each turn of the loop, and the turns of a busy broker are long.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import attrs
import trio

THREADS_MAX: Final = 2  # More threads would take CPU time from the event loop.


@attrs.define(eq=False)
class _Job:
    """One step of a handshake, and its outcome."""

    step: Callable[[], bool]
    token: trio.lowlevel.TrioToken
    finished: trio.Event = attrs.field(factory=trio.Event)
    result: bool = False
    error: BaseException | None = None

    def run(self) -> None:
        try:
            self.result = self.step()
        except OSError as error:  # This includes SSLError.
            self.error = error
        except BaseException as bug:  # The waiting task raises it too, which stops the process.
            self.error = bug
            raise
        finally:
            with suppress(trio.RunFinishedError):
                self.token.run_sync_soon(self.finished.set)


class HandshakeThreads:
    """A pool of threads that exist only while steps are waiting. The limit on connections also limits those steps."""

    def __init__(self, threads_max: int = THREADS_MAX) -> None:
        self._threads_max = threads_max
        self._lock = threading.Lock()  # Guards the attributes below.
        self._thread_count = 0
        self._started: dict[_Job, None] = {}  # Oldest first.
        self._new: dict[_Job, None] = {}  # Oldest first.

    async def run(self, step: Callable[[], bool], *, has_started: bool) -> bool:
        """Call ``step`` on a thread, and return its result or raise its exception.

        ``has_started`` is false for the first step of a handshake. Cancellation withdraws a step that is still waiting.
        A step that is running continues unobserved.
        """
        job = _Job(step, trio.lowlevel.current_trio_token())
        waiting = self._started if has_started else self._new
        try:
            with self._lock:
                waiting[job] = None
                if self._thread_count < self._threads_max:
                    trio.lowlevel.start_thread_soon(self._run_jobs, lambda result: result.unwrap(), "tq-handshakes")
                    self._thread_count += 1
            await job.finished.wait()
        finally:
            with self._lock:
                waiting.pop(job, None)
        if job.error is not None:
            raise job.error
        return job.result

    def _run_jobs(self) -> None:
        while True:
            with self._lock:
                if self._started:
                    job = next(iter(self._started))
                    del self._started[job]
                elif self._new:
                    job, _ = self._new.popitem()
                else:
                    self._thread_count -= 1
                    return
            job.run()
