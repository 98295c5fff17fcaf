"""The base class of the trio and asyncio loops that run a simulation's coroutines with the virtual clock.

Each loop has its own thread, and control passes back and forth so that either the loop or the simulation runs, never
both. The simulation hands over control when the loop has a new attempt or one of its deadlines is due. The loop hands
it back when all of its tasks are waiting. ``sleep`` in a handler therefore takes no real time, and two runs with the
same seed are identical.

The loops are the libraries' own, with a replacement clock. A loop that is about to sleep calls tq first: trio through
``Clock.deadline_to_sleep_time``, and asyncio through ``select``. The first time, it polls for I/O without waiting. If
it calls again and no task has run since, it is idle.

*External work* that a handler awaits, such as a socket or ``to_thread``, is waited for in real time, for at most
``EXTERNAL_WAIT_S_MAX``. Only then does virtual time continue without it. A thread that is itself waiting for the
simulation does not count (see ``thread_scheduler.py``).

Running the loop in the test's thread, directly or in trio's guest mode, was rejected because async tests already have a
loop there. Trio's ``MockClock`` was rejected because it jumps ahead on its own, past the cluster's events.
"""

import math
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack
from typing import Any, Final

import attrs

from tq.attempt.outcomes import LimitsMissing
from tq.errors import InternalError, ResourceFailed
from tq.protocol.outcomes import AttemptOutcome
from tq.testing.channels import PostingChannel
from tq.testing.runtime import MONOTONIC_START_MS, SimRuntime
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.resources import Factory, create_async_resources

EXTERNAL_WAIT_S_MAX: Final = 5.0  # The total real time to wait for external work that makes no progress.
EXTERNAL_POLL_S: Final = 0.005
UNKNOWN_THREAD_WAIT_S_MAX: Final = 1.0
UNKNOWN_THREAD_POLL_S: Final = 0.25
CLOSE_TURNS_MAX: Final = 100  # How many times a loop may run until it is idle while it shuts down.
FinishCallback = Callable[[RunningAttempt, AttemptOutcome], None]


@attrs.define(eq=False)
class LoopResources:
    """Resources that were created on a loop. Setting ``close_event`` on that loop closes them."""

    values: dict[str, Any] = attrs.field(factory=dict)
    is_created: bool = False
    failure: ResourceFailed | None = None
    close_event: Any = None


class HandoffLoop(ABC):
    """An event loop for async handlers that runs in its own thread, but only while the simulation is paused.

    Unless noted, the simulation calls its methods.
    """

    def __init__(self, runtime: SimRuntime, name: str) -> None:
        self.runtime = runtime
        self.attempt_count = 0  # The attempts that were started on this loop and have not been reported as finished.
        self._pending_calls: deque[Callable[[], None]] = deque()
        self._finished: deque[tuple[RunningAttempt, AttemptOutcome]] = deque()
        self._callbacks: dict[RunningAttempt, FinishCallback] = {}
        self._deadline_ms: int | None = None  # While the loop is paused: the virtual time of its next timer.
        self._sleeps_until_s = math.inf  # The time of the loop's next timer when the loop was last idle.
        # The loop and the simulation alternate: each releases the other's semaphore, and then waits on its own.
        self._loop_may_run = threading.Semaphore(0)
        self._simulation_may_run = threading.Semaphore(0)
        self._is_loop_running = False
        self.is_exited = False
        self._failure: BaseException | None = None
        self._external_wait_s = 0.0  # The real time that was spent waiting for such work without progress.
        # The real sockets and threads that must finish before virtual time may advance.
        self._awaited_external_count = 0
        self._unknown_thread_wait_s = 0.0  # The real time spent waiting for threads that the simulation does not know.
        self._may_have_external_event = (
            False  # Whether a socket or thread may have left an event that the loop has not polled.
        )
        # Whether a coroutine awaits a real socket or thread, even one that is so slow that virtual time no longer
        # waits.
        self._has_external_work = False
        self.has_run = False  # Whether a coroutine has run since ``poll_external`` last reset this flag.
        self._thread = threading.Thread(target=self._main, name=name, daemon=True)
        self._thread.start()
        self._run_until_idle()

    def start(self, attempt: RunningAttempt, done: FinishCallback) -> None:
        """Queue an attempt, which starts when the loop next runs. ``done`` receives its outcome."""
        self.attempt_count += 1
        self._callbacks[attempt] = done
        # The channel is the handler's link to the broker. Wrap it, so that its response callbacks run on this loop.
        if attempt.context.channel is not None:
            attempt.context.channel = PostingChannel(attempt.context.channel, self.post)
        context = attempt.context
        context.side_state.virtual_sleep = lambda seconds: self.runtime.drive(lambda: context.cancelled, seconds)
        attempt = self._with_error_recording(attempt)
        self._pending_calls.append(lambda: self._start(attempt))

    def stop(self, attempt: RunningAttempt) -> None:
        """Queue the cancellation of an attempt's handler, which happens when the loop next runs."""
        self._pending_calls.append(lambda: self._stop(attempt))

    def post(self, function: Callable[[], None]) -> None:
        """Schedule a call for the next time that the loop runs."""
        self._pending_calls.append(function)

    @property
    def thread_id(self) -> int | None:
        return self._thread.ident

    @property
    def is_blocked(self) -> bool:
        """Whether a handler is blocking the loop while other handlers need it.

        The simulation is normally paused while the loop runs. If it finds the loop running, a handler has called it
        through a blocking call, and the loop's other attempts cannot continue until that call returns.
        """
        return self._is_loop_running and self.attempt_count > 1

    def create_resources(self, names: Iterable[str], factories: Mapping[str, Factory]) -> LoopResources:
        """Create resources on the loop and return them. Raises ``ResourceFailed``."""
        resources = LoopResources()
        self._pending_calls.append(lambda: self._spawn(self._hold_resources(tuple(names), factories, resources)))
        self.runtime.drive(lambda: resources.is_created or resources.failure is not None, None)
        if resources.failure is not None:
            raise resources.failure
        return resources

    def close_resources(self, resources: LoopResources) -> None:
        """Make the coroutine that keeps these resources open close them, and run the loop until it is idle."""
        self._pending_calls.append(resources.close_event.set)
        self._run_until_idle()

    def pump(self) -> bool:
        """Let the loop run until it is idle. Return False if it is already running or has nothing to do."""
        if self._is_loop_running or not (self._pending_calls or self._is_due() or self._is_waiting_for_external()):
            return False
        self._run_until_idle()
        # A coroutine may have started a thread that has already exited and left an event for the loop.
        self._may_have_external_event = True
        self._deliver_finished()
        return True

    @property
    def is_stuck(self) -> bool:
        """Whether no coroutine on the loop can make progress unless the simulation does something.

        A timer, a queued call, or an awaited socket or thread means that the loop is not stuck. A thread that the
        simulation does not know about might still wake a coroutine. While one exists, this sleeps briefly in real time
        and returns False, for at most ``UNKNOWN_THREAD_WAIT_S_MAX`` in total.
        """
        scheduler = self.runtime.scheduler
        if not self.attempt_count:  # There is no coroutine that could make progress.
            return True
        has_timer = self._sleeps_until_s != math.inf
        if has_timer or self._pending_calls or self._awaits_independent_work():
            return False
        # The simulation knows the test's thread, the loops' threads, and the other threads that are calling it.
        known_thread_count = 1 + len(self.runtime.loops) + scheduler.secondary_caller_count
        if self._unknown_thread_wait_s < UNKNOWN_THREAD_WAIT_S_MAX and threading.active_count() > known_thread_count:
            self._unknown_thread_wait_s += UNKNOWN_THREAD_POLL_S
            threading.Event().wait(UNKNOWN_THREAD_POLL_S)
            return False
        return True

    def poll_external(self) -> bool:
        """Run the loop once to receive events from real threads or sockets, and return whether a coroutine ran."""
        if self._is_loop_running or not self.attempt_count or not self._can_have_external_events():
            return False
        self.has_run = False
        self._run_until_idle()
        self._deliver_finished()
        if self.has_run:
            # There was progress, so restart the time limit on waiting for threads that the simulation does not know.
            self._unknown_thread_wait_s = 0.0
        return self.has_run

    def _deliver_finished(self) -> None:
        while self._finished:
            attempt, outcome = self._finished.popleft()
            self.attempt_count -= 1
            self._callbacks.pop(attempt)(attempt, outcome)

    def due_ms(self) -> int | None:
        """Return the virtual time of the paused loop's next timer, or None if it has no timer or is running now."""
        return None if self._is_loop_running else self._deadline_ms

    def close(self) -> None:
        """Cancel the running handlers and stop the loop. A handler that ignores cancellation is abandoned."""
        if self.is_exited:
            self._thread.join()
            return
        self._pending_calls.append(self._shut_down)
        for _ in range(CLOSE_TURNS_MAX):
            self._run_until_idle()
            if self._has_exited():
                self._thread.join()
                return

    def _has_exited(self) -> bool:
        """Read ``is_exited`` again, which a type checker would assume unchanged since the caller's last test."""
        return self.is_exited

    def _is_due(self) -> bool:
        return self._deadline_ms is not None and self._deadline_ms <= self.runtime.now_ms

    def _can_have_external_events(self) -> bool:
        """Return whether a real socket or thread might have woken a coroutine, so that the loop must be polled.

        That is possible if a coroutine awaits one, or if any thread exists besides the test's thread and the loops'
        threads. A thread may have woken a coroutine just before it exited, so the result stays true for one more call.
        """
        had_external = self._may_have_external_event
        self._may_have_external_event = self._has_external_work or threading.active_count() > 1 + len(
            self.runtime.loops
        )
        return had_external or self._may_have_external_event

    def _awaits_independent_work(self) -> bool:
        """Return whether a coroutine awaits a real socket or thread that can finish while the simulation is paused.

        An awaited thread that is itself calling the simulation (a secondary caller) does not count, because it cannot
        finish until the simulation runs.
        """
        return self._awaited_external_count > self.runtime.scheduler.secondary_caller_count

    def _is_waiting_for_external(self) -> bool:
        """Return whether the loop should keep waiting in real time for a socket or thread that a coroutine awaits.

        Only one thread at a time controls the simulation, and the loop keeps that control while it waits. It must
        therefore stop waiting if another thread is ready to continue and needs control.
        """
        return self._awaits_independent_work() and not self.runtime.scheduler.has_ready_waiter

    def _run_until_idle(self) -> None:
        """Pause the simulation and let the loop's thread run until it is idle.

        That thread gets exclusive access to the simulation meanwhile, because its coroutines may call a client.
        """
        with self.runtime.driving():
            self._is_loop_running = True
            with self.runtime.scheduler.lend(self._thread.ident or 0):
                self._loop_may_run.release()
                self._simulation_may_run.acquire()
            self._is_loop_running = False
        if self._failure is not None:
            raise InternalError(
                f"the event loop in thread {self._thread.name} crashed: {self._failure!r}"
            ) from self._failure

    def _with_error_recording(self, attempt: RunningAttempt) -> RunningAttempt:
        function, id = attempt.handler.function, attempt.context.id

        async def run(*args: Any, **kwargs: Any) -> Any:
            try:
                return await function(*args, **kwargs)
            except LimitsMissing:  # tq raises this itself.
                raise
            except Exception as error:
                self.runtime.errors.append((id, error))
                raise

        attempt.handler = attrs.evolve(attempt.handler, function=run)
        return attempt

    async def _hold_resources(
        self, names: tuple[str, ...], factories: Mapping[str, Factory], resources: LoopResources
    ) -> None:
        """Create the resources, and keep them open until their close event is set. Runs on the loop."""
        resources.close_event = self.create_event()
        async with AsyncExitStack() as stack:
            try:
                resources.values |= await create_async_resources(names, factories, stack)
            except ResourceFailed as failure:
                resources.failure = failure
                return
            resources.is_created = True
            await resources.close_event.wait()

    # ---- in the loop's thread ---------------------------------------------------------------------------

    def time_s(self) -> float:
        """Return the loop's monotonic time in seconds: the virtual time, plus the value at which all clocks start."""
        return (MONOTONIC_START_MS + self.runtime.now_ms) / 1000

    def on_idle(self, deadline_s: float) -> float:
        """Pause the idle loop and let the simulation run, unless the loop must wait for external work.

        ``deadline_s`` is the time of the loop's next timer. The result is the number of real seconds for which the loop
        may poll for I/O.
        """
        external = self.external_work()
        self._has_external_work = external > 0
        # Threads that wait for the broker need the simulation to run, so the loop must not wait for them.
        self._awaited_external_count = (
            external - self._threads_awaiting_broker if external and self._external_wait_s < EXTERNAL_WAIT_S_MAX else 0
        )
        if self._is_waiting_for_external():
            self._external_wait_s += EXTERNAL_POLL_S
            # Show that the simulation is still in use, so that other threads do not take control of it meanwhile.
            self.runtime.scheduler.record_activity()
            return EXTERNAL_POLL_S
        self._sleeps_until_s = deadline_s
        # Convert the timer's time from the loop's monotonic clock to virtual time.
        self._deadline_ms = None if deadline_s == math.inf else ceil_ms(deadline_s) - MONOTONIC_START_MS
        self._simulation_may_run.release()
        self._loop_may_run.acquire()  # This blocks until the simulation lets the loop run again.
        self._deadline_ms = None
        while self._pending_calls:
            # A new call is progress, so it restarts the time limit on waiting for real sockets and threads.
            self._external_wait_s = 0.0
            self.call_soon(self._pending_calls.popleft())
        return 0

    @property
    def _threads_awaiting_broker(self) -> int:
        """The number of handlers' threads that are waiting for the broker, for example to store a checkpoint."""
        return sum(
            not wait.is_resolved
            for attempt in list(self._callbacks)
            for wait in list(attempt.context.side_state.blocked_waits)
        )

    def on_finished(self, attempt: RunningAttempt, outcome: AttemptOutcome) -> None:
        """Queue a finished attempt's outcome, which is passed to its callback once the simulation has control again."""
        # This is progress, so it restarts the time limit on waiting for real sockets and threads.
        self._external_wait_s = 0.0
        self._finished.append((attempt, outcome))

    def _main(self) -> None:
        self._loop_may_run.acquire()
        try:
            self.run()
        except BaseException as error:
            self._failure = error
            raise
        finally:
            self.is_exited = True
            self._simulation_may_run.release()

    # ---- implemented for each library -----------------------------------------------------------------

    @abstractmethod
    def run(self) -> None:
        """Run the loop until ``_shut_down`` is called."""

    @abstractmethod
    def call_soon(self, function: Callable[[], None]) -> None:
        """Schedule a call on the loop."""

    @abstractmethod
    def external_work(self) -> int:
        """Return the number of threads and sockets that the loop's tasks are waiting for."""

    @abstractmethod
    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run the coroutine as a background task."""

    @abstractmethod
    def create_event(self) -> Any: ...
    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...
    @abstractmethod
    def _start(self, attempt: RunningAttempt) -> None:
        """Start the attempt's handler, and call ``on_finished`` when it ends. This is called on the loop's thread."""

    @abstractmethod
    def _stop(self, attempt: RunningAttempt) -> None:
        """Cancel the attempt's handler. This is called on the loop's thread."""

    @abstractmethod
    def _shut_down(self) -> None:
        """Make ``run`` return. This is called on the loop's thread."""


def ceil_ms(moment_s: float) -> int:
    """Round a timer's time in seconds up to the first whole millisecond at which an event loop would fire the timer.

    The loop compares times as floats in seconds, so the result is checked with that same comparison.
    """
    at_ms = round(moment_s * 1000)
    return at_ms if at_ms / 1000 >= moment_s else at_ms + 1
