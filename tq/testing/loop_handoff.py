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
from tq.protocol.outcomes import Said
from tq.testing.progress import PostingChannel
from tq.testing.runtime import MONOTONIC_START_MS, World
from tq.worker.attempts.attempt import Job
from tq.worker.resources import Factory, make_async

REAL_S: Final = 5.0  # how long real work is waited for, in all, without anything coming of it
REAL_STEP_S: Final = 0.005
PATIENCE_S: Final = 1.0
PATIENCE_STEP_S: Final = 0.25
ENDINGS_MAX: Final = 100  # turns that a loop has to end
Done = Callable[[Job, Said], None]


@attrs.define(eq=False)
class Held:
    """Resources that live on a loop. ``over``: the loop's event that ends them."""

    values: dict[str, Any] = attrs.field(factory=dict)
    is_made: bool = False
    failure: ResourceFailed | None = None
    over: Any = None


class BatonLoop(ABC):
    """What both have in common. Methods without a note are called by the world, with the baton."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.busy = 0
        self._todo: deque[Callable[[], None]] = deque()
        self._ended: deque[tuple[Job, Said]] = deque()
        self._done: dict[Job, Done] = {}
        self._deadline_ms: int | None = None
        self._sleeps_until_s = math.inf  # when the loop was idle last
        self._go = threading.Semaphore(0)
        self._back = threading.Semaphore(0)
        self._is_here = False  # the loop has the baton
        self.is_over = False
        self._failure: BaseException | None = None
        self._waited_s = 0.0
        self._real = 0  # what the loop waits for, outside
        self._was_patient_s = 0.0
        self._had_outside = False
        self._has_real = False  # there is such work, though it may be waited for no more
        self.has_run = False  # a task has
        self._thread = threading.Thread(target=self._main, name=name, daemon=True)
        self._thread.start()
        self._hand_over()

    def start(self, job: Job, done: Done) -> None:
        self.busy += 1
        self._done[job] = done
        if job.context.channel is not None:
            job.context.channel = PostingChannel(job.context.channel, self.post)
        job = self._watched(job)
        self._todo.append(lambda: self._start(job))

    def stop(self, job: Job) -> None:
        self._todo.append(lambda: self._stop(job))

    def post(self, function: Callable[[], None]) -> None:
        """Have it called within the loop, soon."""
        self._todo.append(function)

    @property
    def thread(self) -> int | None:
        return self._thread.ident

    @property
    def is_held_up(self) -> bool:
        """A handler waits with all of it, and there are others."""
        return self._is_here and self.busy > 1

    def hold(self, names: Iterable[str], factories: Mapping[str, Factory]) -> Held:
        """Make resources. Raises ResourceFailed."""
        held = Held()
        self._todo.append(lambda: self._spawn(self._keep(tuple(names), factories, held)))
        self.world.drive(lambda: held.is_made or held.failure is not None, None)
        if held.failure is not None:
            raise held.failure
        return held

    def let_go(self, held: Held) -> None:
        """Close them."""
        self._todo.append(held.over.set)
        self._hand_over()

    def pump(self) -> bool:
        if self._is_here or not (self._todo or self._is_due() or self._waits_for_real()):
            return False
        self._hand_over()
        self._had_outside = True  # a coroutine may have started a thread, which is gone already
        self._take_ended()
        return True

    @property
    def is_stuck(self) -> bool:
        """Nothing goes on in it by itself. Threads that it does not know are given PATIENCE_S to change that."""
        turns = self.world.turns
        if not self.busy:
            return True
        if self._sleeps_until_s != math.inf or self._todo or self._real > turns.late:
            return False
        if self._was_patient_s < PATIENCE_S and threading.active_count() > 1 + len(self.world.loops) + turns.late:
            self._was_patient_s += PATIENCE_STEP_S
            threading.Event().wait(PATIENCE_STEP_S)
            return False
        return True

    def has_news(self) -> bool:
        """Let it look once whether something has come from a thread or a socket that it does not wait for."""
        if self._is_here or not self.busy or not self._has_outside():
            return False
        self.has_run = False
        self._hand_over()
        self._take_ended()
        if self.has_run:
            self._was_patient_s = 0.0
        return self.has_run

    def _take_ended(self) -> None:
        while self._ended:
            job, said = self._ended.popleft()
            self.busy -= 1
            self._done.pop(job)(job, said)

    def due_ms(self) -> int | None:
        return None if self._is_here else self._deadline_ms

    def close(self) -> None:
        """Cancel what runs. One that does not let itself be cancelled is left where it is."""
        if self.is_over:
            self._thread.join()
            return
        self._todo.append(self._end)
        for _ in range(ENDINGS_MAX):
            self._hand_over()
            if self._has_ended():
                self._thread.join()
                return

    def _has_ended(self) -> bool:
        return self.is_over

    def _is_due(self) -> bool:
        return self._deadline_ms is not None and self._deadline_ms <= self.world.now_ms

    def _has_outside(self) -> bool:
        """There are threads that the world did not make, or sockets; or there may have been since it looked last."""
        had = self._had_outside
        self._had_outside = self._has_real or threading.active_count() > 1 + len(self.world.loops)
        return had or self._had_outside

    def _waits_for_real(self) -> bool:
        """Something outside is under way, and does not itself wait for the world."""
        turns = self.world.turns
        return self._real > turns.late and not turns.is_wanted

    def _hand_over(self) -> None:
        with self.world.driving():
            self._is_here = True
            with self.world.turns.lent(self._thread.ident or 0):
                self._go.release()
                self._back.acquire()
            self._is_here = False
        if self._failure is not None:
            raise InternalError(
                f"the event loop in thread {self._thread.name} crashed: {self._failure!r}"
            ) from self._failure

    def _watched(self, job: Job) -> Job:
        """The job, with a handler that remembers what it raises."""
        function, id = job.handler.function, job.context.id

        async def run(*args: Any, **more: Any) -> Any:
            try:
                return await function(*args, **more)
            except Exception as error:
                self.world.errors.append((id, error))
                raise

        job.handler = attrs.evolve(job.handler, function=run)
        return job

    async def _keep(self, names: tuple[str, ...], factories: Mapping[str, Factory], held: Held) -> None:
        held.over = self.event()
        async with AsyncExitStack() as stack:
            try:
                held.values |= await make_async(names, factories, stack)
            except ResourceFailed as failure:
                held.failure = failure
                return
            held.is_made = True
            await held.over.wait()

    # ---- in the loop's thread ---------------------------------------------------------------------------

    def time_s(self) -> float:
        return (MONOTONIC_START_MS + self.world.now_ms) / 1000

    def idle(self, deadline_s: float) -> float:
        """All tasks wait. Returns when there may be news: how long the loop may look for it, in real seconds."""
        real = self.real_work()
        self._has_real = real > 0
        self._real = real - self._asking if real and self._waited_s < REAL_S else 0
        if self._waits_for_real():
            self._waited_s += REAL_STEP_S
            self.world.turns.used()
            return REAL_STEP_S
        self._sleeps_until_s = deadline_s
        self._deadline_ms = None if deadline_s == math.inf else ms_behind(deadline_s) - MONOTONIC_START_MS
        self._back.release()
        self._go.acquire()
        self._deadline_ms = None
        while self._todo:
            self._waited_s = 0.0
            self.soon(self._todo.popleft())
        return 0

    @property
    def _asking(self) -> int:
        """Threads that handlers have sent, and that wait until the world has stored what they said."""
        return sum(not wait.is_answered for job in list(self._done) for wait in list(job.context.aside.waits))

    def ended(self, job: Job, said: Said) -> None:
        self._waited_s = 0.0
        self._ended.append((job, said))

    def _main(self) -> None:
        self._go.acquire()
        try:
            self.run()
        except BaseException as error:
            self._failure = error
            raise
        finally:
            self.is_over = True
            self._back.release()

    # ---- each loop has its own ----------------------------------------------------------------------------

    @abstractmethod
    def run(self) -> None:
        """The loop, until ``_end``."""

    @abstractmethod
    def soon(self, function: Callable[[], None]) -> None:
        """Call it within the loop."""

    @abstractmethod
    def real_work(self) -> int:
        """How much is under way outside: threads, sockets."""

    @abstractmethod
    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """A task of its own."""

    @abstractmethod
    def event(self) -> Any: ...
    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...
    @abstractmethod
    def _start(self, job: Job) -> None: ...
    @abstractmethod
    def _stop(self, job: Job) -> None: ...
    @abstractmethod
    def _end(self) -> None: ...


def ms_behind(moment_s: float) -> int:
    """The first millisecond at which a loop sees that ``moment_s`` has come."""
    at_ms = round(moment_s * 1000)
    return at_ms if at_ms / 1000 >= moment_s else at_ms + 1
