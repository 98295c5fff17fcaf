"""Runs a task's handler on trio, on asyncio or in threads, behind one interface and in virtual time."""

import asyncio
import math
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import Context as Variables
from contextvars import copy_context
from random import Random
from typing import Any, NamedTuple, Protocol

import pytest
import trio

from tests.unit.durable.virtual_time import RUN_S_MAX, run_without_loop
from tq.durable.replay import sequencer
from tq.protocol.outcomes import AttemptOutcome
from tq.worker.context import Context
from tq.worker.executors.invoke import ainvoke, invoke
from tq.worker.handlers import Handler

REPLY_DELAY_S = 0.01
THREAD_POLL_S = 1.0  # Held threads poll less often than in a worker, because each poll is a thread switch.


class Runtime(Protocol):
    def now_s(self) -> float: ...

    async def sleep(self, seconds: float) -> None:
        """Let other branches run while virtual time passes. In a thread, this blocks instead of yielding."""

    def reply_later(self, reply: Callable[[], None]) -> None:
        """Call ``reply`` after a short delay, or immediately in a thread."""

    async def run(self, handler: Handler, payload: bytes, context: Context) -> AttemptOutcome | None:
        """Run a handler, and return its outcome, or None if it was killed. Raises ``AssertionError`` if it hangs."""

    def kill(self) -> None:
        """Interrupt the running handler, whose context has been cancelled."""


class TrioRuntime:
    def __init__(self) -> None:
        self.now_s = trio.lowlevel.current_clock().current_time

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    def reply_later(self, reply: Callable[[], None]) -> None:
        async def wait_and_reply() -> None:
            await trio.sleep(REPLY_DELAY_S)
            reply()

        trio.lowlevel.spawn_system_task(wait_and_reply)

    async def run(self, handler: Handler, payload: bytes, context: Context) -> AttemptOutcome | None:
        outcome, is_hanging = None, False

        async def run_handler() -> None:
            nonlocal outcome
            outcome = await ainvoke(handler, payload, context, trio.Cancelled)
            self.kill()

        async with trio.open_nursery() as self._nursery:  # A timeout around the run would count as one of the task's.
            self._nursery.start_soon(run_handler)
            await trio.sleep(RUN_S_MAX)
            is_hanging = True
            context.cancel(lost=True)
            self.kill()
        assert not is_hanging, "the run hangs"
        return outcome

    def kill(self) -> None:
        self._nursery.cancel_scope.cancel()


class AsyncioRuntime:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.now_s = self._loop.time

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def reply_later(self, reply: Callable[[], None]) -> None:
        self._loop.call_later(REPLY_DELAY_S, reply, context=Variables())

    async def run(self, handler: Handler, payload: bytes, context: Context) -> AttemptOutcome | None:
        self._task = asyncio.create_task(ainvoke(handler, payload, context, asyncio.CancelledError))
        done, _pending = await asyncio.wait([self._task], timeout=RUN_S_MAX)
        if not done:
            context.cancel(lost=True)
            raise AssertionError("the run hangs")
        return None if context.cancelled else self._task.result()

    def kill(self) -> None:
        self._task.cancel()


class _VirtualEvent:
    """A replacement for ``threading.Event`` that waits in the virtual time of a ``ThreadRuntime``."""

    def __init__(self, runtime: ThreadRuntime) -> None:
        self.is_set = False
        self._runtime = runtime

    def set(self) -> None:
        self.is_set = True

    def wait(self, timeout: float = math.inf) -> bool:
        self._runtime.block(timeout, self)
        return self.is_set


class _BlockedThread(NamedTuple):
    """A thread that waits for ``gate`` to be released. It is ready at ``due_s``, or as soon as ``event`` is set."""

    gate: threading.Lock
    due_s: float
    event: _VirtualEvent | None


class ThreadRuntime:
    """Runs real threads one at a time, in a seeded random order. Time advances when all of them are blocked."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._time_s = 0.0
        self._blocked: list[_BlockedThread] = []

    def now_s(self) -> float:
        return self._time_s

    async def sleep(self, seconds: float) -> None:
        self.block(seconds)

    def reply_later(self, reply: Callable[[], None]) -> None:
        reply()

    async def run(self, handler: Handler, payload: bytes, context: Context) -> AttemptOutcome | None:
        self._context, self._hangs_at_s = context, self._time_s + RUN_S_MAX
        context.use_cancel_event(_VirtualEvent(self))
        with self._virtual_sequencer():
            outcome = invoke(handler, payload, context)
        assert self._time_s < self._hangs_at_s, "the run hangs"
        return outcome

    def kill(self) -> None:
        """Do nothing, because each thread stops at its next durable call."""

    @contextmanager
    def _virtual_sequencer(self) -> Iterator[None]:
        """Make the threads that the replay engine holds wait in virtual time."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sequencer, "Event", lambda: _VirtualEvent(self))
            patch.setattr(sequencer, "POLL_S", THREAD_POLL_S)
            yield

    def run_in_threads(self, branches: Sequence[Callable[[], Coroutine[Any, Any, int]]]) -> list[int]:
        """Run each branch in its own thread, and wait for all. Return their values, or raise the first one's error."""
        futures = [Future[int]() for _ in branches]
        all_finished = _VirtualEvent(self)

        def run(gate: threading.Lock, branch: Callable[[], Coroutine[Any, Any, int]], future: Future[int]) -> None:
            gate.acquire()
            try:
                future.set_result(run_without_loop(branch()))
            except BaseException as error:  # noqa: BLE001  # The waiting thread raises it.
                future.set_exception(error)
            all_finished.is_set = all(future.done() for future in futures)
            self._resume_next()

        threads = [
            threading.Thread(target=copy_context().run, args=(run, self._enqueue(0), branch, future), daemon=True)
            for branch, future in zip(branches, futures, strict=True)
        ]
        for thread in threads:
            thread.start()
        all_finished.wait()
        for thread in threads:
            thread.join()
        return [future.result() for future in futures]

    def block(self, seconds: float, event: _VirtualEvent | None = None) -> None:
        """Let other threads run until the time has passed or the event is set."""
        gate = self._enqueue(seconds, event)
        self._resume_next()
        gate.acquire()

    def _enqueue(self, seconds: float, event: _VirtualEvent | None = None) -> threading.Lock:
        """Register a blocked thread, and return the lock that is released when its turn comes."""
        gate = threading.Lock()
        gate.acquire()
        self._blocked.append(_BlockedThread(gate, self._time_s + seconds, event))
        return gate

    def _resume_next(self) -> None:
        """Resume one of the ready threads. If there is none, first advance the time. A run that hangs is cancelled."""
        blocked = self._blocked
        while not (ready := [one for one in blocked if one.due_s <= self._time_s or (one.event and one.event.is_set)]):
            self._time_s = min(one.due_s for one in blocked)
            if self._time_s >= self._hangs_at_s:
                self._context.cancel(lost=True)
        chosen = self._random.choice(ready)
        blocked.remove(chosen)
        chosen.gate.release()
