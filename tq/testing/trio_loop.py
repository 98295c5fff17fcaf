"""Runs ``async def`` handlers on trio with the virtual clock."""

from collections.abc import Callable, Coroutine
from typing import Any

import trio
from trio.abc import Instrument

from tq.runtime.trio_order import fifo_scheduling
from tq.testing.loop_handoff import HandoffLoop
from tq.testing.runtime import SimRuntime
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.executors.coroutines import TrioExecutor


class TrioLoop(HandoffLoop):
    """The ``HandoffLoop`` for trio handlers. It uses the real worker's ``TrioExecutor``."""

    def __init__(self, runtime: SimRuntime) -> None:
        self.has_run_since_last_poll = True  # Whether a task has run since the loop last tried to sleep.
        super().__init__(runtime, "tq-testing-trio")

    def run(self) -> None:
        # Trio normally runs ready tasks in a random order. A fixed order makes the simulation repeatable.
        with fifo_scheduling():
            trio.run(self._serve, clock=TrioClock(self), instruments=[ActivityTracker(self)])

    async def _serve(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._thread_limiter = trio.to_thread.current_default_thread_limiter()
        self._internal_socket_count = 1  # Trio always waits on its own wakeup socket, which is not a handler's work.
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._executor = TrioExecutor(self.on_finished, nursery)
            await trio.sleep_forever()

    def call_soon(self, function: Callable[[], None]) -> None:
        self._token.run_sync_soon(function)

    def external_work(self) -> int:
        if not hasattr(self, "_thread_limiter"):  # The loop's main task has not started yet.
            return 0
        io: Any = trio.lowlevel.current_statistics().io_statistics
        sockets = getattr(io, "tasks_waiting_read", 0) + getattr(io, "tasks_waiting_write", 0)
        threads = int(self._thread_limiter.borrowed_tokens)  # Each `to_thread` call holds one token of trio's limiter.
        return threads + max(0, sockets - self._internal_socket_count)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run ``coroutine`` as a new trio task. It is wrapped, because trio starts only async functions."""

        async def run() -> None:
            await coroutine

        self._nursery.start_soon(run)

    def create_event(self) -> trio.Event:
        return trio.Event()

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    def _start(self, attempt: RunningAttempt) -> None:
        self._executor.start(attempt)

    def _stop(self, attempt: RunningAttempt) -> None:
        self._executor.stop(attempt)

    def _shut_down(self) -> None:
        self._nursery.cancel_scope.cancel()


class TrioClock(trio.abc.Clock):
    """A trio clock that reads virtual time, and hands control back to the simulation instead of sleeping."""

    def __init__(self, loop: TrioLoop) -> None:
        self._loop = loop

    def start_clock(self) -> None:
        """Do nothing, because the virtual clock is already running."""

    def current_time(self) -> float:
        return self._loop.time_s()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return how many real seconds trio may sleep. Trio calls this before each poll for I/O.

        If a timer is due or a task has just run, more work may be ready, so trio must poll again without sleeping.
        Otherwise all tasks are waiting, and ``on_idle`` hands control to the simulation, which advances the virtual
        time.
        """
        if deadline <= self.current_time():
            return 0
        if self._loop.has_run_since_last_poll:
            self._loop.has_run_since_last_poll = False
            self._loop.has_run = True  # The simulation reads and clears this second flag, to detect progress.
            return 0
        return self._loop.on_idle(deadline)


class ActivityTracker(Instrument):
    def __init__(self, loop: TrioLoop) -> None:
        self._loop = loop

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._loop.has_run_since_last_poll = True
