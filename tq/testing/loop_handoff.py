"""Coroutines under the virtual clock: a trio loop and an asyncio loop, each in a
thread that runs only while the world stands.

Theory. A *baton* goes between the world and a loop: who has it runs, the other waits for it. The world hands it over
when the loop was given a job or one of its deadlines has come; the loop hands it back when all its tasks wait. So
``sleep`` in a handler costs no time, and two runs with the same seed are one run.

The loops are the libraries' own, with a clock of ours. Where a loop would go to sleep it comes to us first: trio
through ``Clock.deadline_to_sleep_time``, asyncio through ``select``. The first time we let it look for news without
waiting; when it comes again and no task has run since, it is idle.

Real work that a handler waits for (a socket, ``to_thread``) is waited for too, while it lasts and at most REAL_S: only
then does the virtual time go on without it. A thread that itself waits for the world is no such work
(``thread_scheduler.py``).

Rejected: trio's guest mode and running the loop in the test's thread (tests that are coroutines have a loop there
already); trio's MockClock (it jumps by itself, past what the cluster does).
"""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack
from typing import Any, Final

import attrs

from tq.errors import InternalError, ResourceFailed
from tq.protocol.outcomes import AttemptOutcome
from tq.testing.progress import PostingChannel
from tq.testing.runtime import MONOTONIC_START_MS, SimRuntime
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.resources import Factory, create_async_resources

EXTERNAL_WAIT_S_MAX: Final = 5.0  # how long real work is waited for, in all, without anything coming of it
EXTERNAL_POLL_S: Final = 0.005
UNKNOWN_THREAD_WAIT_S_MAX: Final = 1.0
UNKNOWN_THREAD_POLL_S: Final = 0.25
CLOSE_TURNS_MAX: Final = 100  # turns that a loop has to end
FinishCallback = Callable[[RunningAttempt, AttemptOutcome], None]


@attrs.define(eq=False)
class LoopResources:
    """Resources that live on a loop. ``over``: the loop's event that ends them."""

    values: dict[str, Any] = attrs.field(factory=dict)
    is_created: bool = False
    failure: ResourceFailed | None = None
    close_event: Any = None


class HandoffLoop(ABC):
    """What both have in common. Methods without a note are called by the world, with the baton."""

    def __init__(self, world: SimRuntime, name: str) -> None:
        self.runtime = world
        self.attempt_count = 0
        self._pending_calls: deque[Callable[[], None]] = deque()
        self._finished: deque[tuple[RunningAttempt, AttemptOutcome]] = deque()
        self._callbacks: dict[RunningAttempt, FinishCallback] = {}
        self._deadline_ms: int | None = None
        self._sleeps_until_s = math.inf  # when the loop was idle last
        self._to_loop = threading.Semaphore(0)
        self._to_runtime = threading.Semaphore(0)
        self._has_control = False  # the loop has the baton
        self.is_exited = False
        self._failure: BaseException | None = None
        self._external_wait_s = 0.0
        self._awaited_external = 0  # what the loop waits for, outside
        self._unknown_thread_wait_s = 0.0
        self._had_external = False
        self._has_external_work = False  # there is such work, though it may be waited for no more
        self.has_run = False  # a task has
        self._thread = threading.Thread(target=self._main, name=name, daemon=True)
        self._thread.start()
        self._hand_over()

    def start(self, job: RunningAttempt, done: FinishCallback) -> None:
        self.attempt_count += 1
        self._callbacks[job] = done
        if job.context.channel is not None:
            job.context.channel = PostingChannel(job.context.channel, self.post)
        job = self._with_error_recording(job)
        self._pending_calls.append(lambda: self._start(job))

    def stop(self, job: RunningAttempt) -> None:
        self._pending_calls.append(lambda: self._stop(job))

    def post(self, function: Callable[[], None]) -> None:
        """Have it called within the loop, soon."""
        self._pending_calls.append(function)

    @property
    def thread_id(self) -> int | None:
        return self._thread.ident

    @property
    def is_blocked(self) -> bool:
        """A handler waits with all of it, and there are others."""
        return self._has_control and self.attempt_count > 1

    def create_resources(self, names: Iterable[str], factories: Mapping[str, Factory]) -> LoopResources:
        """Make resources. Raises ResourceFailed."""
        held = LoopResources()
        self._pending_calls.append(lambda: self._spawn(self._hold_resources(tuple(names), factories, held)))
        self.runtime.drive(lambda: held.is_created or held.failure is not None, None)
        if held.failure is not None:
            raise held.failure
        return held

    def close_resources(self, held: LoopResources) -> None:
        """Close them."""
        self._pending_calls.append(held.close_event.set)
        self._hand_over()

    def pump(self) -> bool:
        if self._has_control or not (self._pending_calls or self._is_due() or self._is_waiting_for_external()):
            return False
        self._hand_over()
        self._had_external = True  # a coroutine may have started a thread, which is gone already
        self._deliver_finished()
        return True

    @property
    def is_stuck(self) -> bool:
        """Nothing goes on in it by itself. Threads that it does not know are given PATIENCE_S to change that."""
        turns = self.runtime.scheduler
        if not self.attempt_count:
            return True
        if self._sleeps_until_s != math.inf or self._pending_calls or self._awaited_external > turns.late_count:
            return False
        if (
            self._unknown_thread_wait_s < UNKNOWN_THREAD_WAIT_S_MAX
            and threading.active_count() > 1 + len(self.runtime.loops) + turns.late_count
        ):
            self._unknown_thread_wait_s += UNKNOWN_THREAD_POLL_S
            threading.Event().wait(UNKNOWN_THREAD_POLL_S)
            return False
        return True

    def poll_external(self) -> bool:
        """Let it look once whether something has come from a thread or a socket that it does not wait for."""
        if self._has_control or not self.attempt_count or not self._can_have_external_events():
            return False
        self.has_run = False
        self._hand_over()
        self._deliver_finished()
        if self.has_run:
            self._unknown_thread_wait_s = 0.0
        return self.has_run

    def _deliver_finished(self) -> None:
        while self._finished:
            job, said = self._finished.popleft()
            self.attempt_count -= 1
            self._callbacks.pop(job)(job, said)

    def due_ms(self) -> int | None:
        return None if self._has_control else self._deadline_ms

    def close(self) -> None:
        """Cancel what runs. One that does not let itself be cancelled is left where it is."""
        if self.is_exited:
            self._thread.join()
            return
        self._pending_calls.append(self._shut_down)
        for _ in range(CLOSE_TURNS_MAX):
            self._hand_over()
            if self._has_exited():
                self._thread.join()
                return

    def _has_exited(self) -> bool:
        return self.is_exited

    def _is_due(self) -> bool:
        return self._deadline_ms is not None and self._deadline_ms <= self.runtime.now_ms

    def _can_have_external_events(self) -> bool:
        """There are threads that the world did not make, or sockets; or there may have been since it looked last."""
        had = self._had_external
        self._had_external = self._has_external_work or threading.active_count() > 1 + len(self.runtime.loops)
        return had or self._had_external

    def _is_waiting_for_external(self) -> bool:
        """Something outside is under way, and does not itself wait for the world."""
        turns = self.runtime.scheduler
        return self._awaited_external > turns.late_count and not turns.has_ready_waiter

    def _hand_over(self) -> None:
        with self.runtime.driving():
            self._has_control = True
            with self.runtime.scheduler.lend(self._thread.ident or 0):
                self._to_loop.release()
                self._to_runtime.acquire()
            self._has_control = False
        if self._failure is not None:
            raise InternalError(
                f"the event loop in thread {self._thread.name} crashed: {self._failure!r}"
            ) from self._failure

    def _with_error_recording(self, job: RunningAttempt) -> RunningAttempt:
        """The job, with a handler that remembers what it raises."""
        function, id = job.handler.function, job.context.id

        async def run(*args: Any, **more: Any) -> Any:
            try:
                return await function(*args, **more)
            except Exception as error:
                self.runtime.errors.append((id, error))
                raise

        job.handler = attrs.evolve(job.handler, function=run)
        return job

    async def _hold_resources(
        self, names: tuple[str, ...], factories: Mapping[str, Factory], held: LoopResources
    ) -> None:
        held.close_event = self.create_event()
        async with AsyncExitStack() as stack:
            try:
                held.values |= await create_async_resources(names, factories, stack)
            except ResourceFailed as failure:
                held.failure = failure
                return
            held.is_created = True
            await held.close_event.wait()

    # ---- in the loop's thread ---------------------------------------------------------------------------

    def time_s(self) -> float:
        return (MONOTONIC_START_MS + self.runtime.now_ms) / 1000

    def on_idle(self, deadline_s: float) -> float:
        """All tasks wait. Returns when there may be news: how long the loop may look for it, in real seconds."""
        real = self.external_work()
        self._has_external_work = real > 0
        self._awaited_external = (
            real - self._threads_awaiting_broker if real and self._external_wait_s < EXTERNAL_WAIT_S_MAX else 0
        )
        if self._is_waiting_for_external():
            self._external_wait_s += EXTERNAL_POLL_S
            self.runtime.scheduler.record_activity()
            return EXTERNAL_POLL_S
        self._sleeps_until_s = deadline_s
        self._deadline_ms = None if deadline_s == math.inf else ceil_ms(deadline_s) - MONOTONIC_START_MS
        self._to_runtime.release()
        self._to_loop.acquire()
        self._deadline_ms = None
        while self._pending_calls:
            self._external_wait_s = 0.0
            self.call_soon(self._pending_calls.popleft())
        return 0

    @property
    def _threads_awaiting_broker(self) -> int:
        """Threads that handlers have sent, and that wait until the world has stored what they said."""
        return sum(
            not wait.is_resolved for job in list(self._callbacks) for wait in list(job.context.aside.blocked_waits)
        )

    def on_finished(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        self._external_wait_s = 0.0
        self._finished.append((job, said))

    def _main(self) -> None:
        self._to_loop.acquire()
        try:
            self.run()
        except BaseException as error:
            self._failure = error
            raise
        finally:
            self.is_exited = True
            self._to_runtime.release()

    # ---- each loop has its own ----------------------------------------------------------------------------

    @abstractmethod
    def run(self) -> None:
        """The loop, until ``_end``."""

    @abstractmethod
    def call_soon(self, function: Callable[[], None]) -> None:
        """Call it within the loop."""

    @abstractmethod
    def external_work(self) -> int:
        """How much is under way outside: threads, sockets."""

    @abstractmethod
    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """A task of its own."""

    @abstractmethod
    def create_event(self) -> Any: ...
    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...
    @abstractmethod
    def _start(self, job: RunningAttempt) -> None: ...
    @abstractmethod
    def _stop(self, job: RunningAttempt) -> None: ...
    @abstractmethod
    def _shut_down(self) -> None: ...


def ceil_ms(moment_s: float) -> int:
    """The first millisecond at which a loop sees that ``moment_s`` has come."""
    at_ms = round(moment_s * 1000)
    return at_ms if at_ms / 1000 >= moment_s else at_ms + 1
