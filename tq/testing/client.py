"""What is under a client of the test instead of threads and sockets: it drives the world until the answer is there.
Coroutines drive it as well (``async_client.py``); those of handlers sleep while it goes on.

The client is the product's own, with its verbs and its core; only who moves bytes and waits is another one.
"""

from __future__ import annotations

import queue as queues_
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from typing import TYPE_CHECKING, Any, Unpack

import attrs

from tq.client.blocking_warning import is_in_async_handler
from tq.client.core import Call, ClientCore, Close, Connect, RequestFactory, Subscription, Wait
from tq.client.effects import Effect, Operation, T
from tq.client.filters import EventFilters
from tq.client.ids import TaskId
from tq.client.io.runner import Runner
from tq.client.models import TaskInfo
from tq.client.operations.tasks import Operations
from tq.client.sync_client import Client, Events
from tq.errors import WaitTimeout
from tq.protocol import messages as m
from tq.protocol.addresses import Address
from tq.testing import time_skip
from tq.testing.connection import ConnectFailed, SimulatedConnection
from tq.testing.history import HistoryRecorder
from tq.testing.loop_handoff import HandoffLoop
from tq.testing.quiescence import QUIESCENCE_MS, is_quiescent, waiting_without_timeout
from tq.testing.runtime import KEEP_ALIVE_MS, MONOTONIC_START_MS, SimRuntime
from tq.testing.streams import StreamWait
from tq.testing.time_skip import TimeSkip

if TYPE_CHECKING:
    from tq.client.async_client import AsyncClient

ENDPOINT = "client"
WORK_CREATING_REQUESTS = (m.SubmitTask, m.RetryTasks, m.RunAgain, m.BeginJob)


@attrs.frozen(eq=False)
class SleepingHandler:
    """A handler that is a coroutine, and waits."""

    is_done: Callable[[], bool]
    deadline_ms: int | None
    wake: Callable[[], None]


class SimulatedDriver(Runner):
    """As ``tq/client/io/sync_driver.py``; an actor of the world."""

    def __init__(self, core: ClientCore, world: SimRuntime, history: HistoryRecorder) -> None:
        self.on_work_submitted: Callable[[list[m.Message]], None] = lambda brought: (
            None
        )  # called after what may bring work
        self.clock = world.clock
        self._core = core
        self._runtime = world
        self._history = history
        self._connection: SimulatedConnection | None = None
        self._wake_ms: int | None = None
        self._submitted_by_thread: dict[int, list[m.Message]] = {}  # by threads
        self._sleepers: dict[SleepingHandler, None] = {}
        world.actors.append(self)

    # ---- callers --------------------------------------------------------------------------------------------

    def run(self, verb: Operation[T]) -> T:
        """Do what a verb asks for until it returns."""
        with self._runtime.driving():
            result = super().run(verb)
            self.run_submitted_work()
            return result

    def run_submitted_work(self) -> None:
        """Work was brought, it may be: let it be done, if that is what this client is for."""
        brought = self._submitted_by_thread.pop(threading.get_ident(), None)
        if brought:
            with self._runtime.driving():
                self.on_work_submitted(brought)

    def _perform(self, step: Effect, begun: list[Call]) -> Any:
        if isinstance(step, TimeSkip):
            return self._runtime.drive(step.is_done, step.wait_ms / 1000)
        return super()._perform(step, begun)

    def _pause(self, wait_ms: int) -> None:
        self._runtime.drive(lambda: False, wait_ms / 1000)

    def _give_up(self, calls: list[Call]) -> None:
        for call in calls:
            self.end_call(call)

    # ---- coroutines -----------------------------------------------------------------------------------------

    async def wait_until(self, is_done: Callable[[], bool], end_ms: int | None) -> bool:
        """Let the world go on, and other coroutines meanwhile, until it is done or
        that time has come. Whether it is done."""
        loop = self._runtime.current_loop()
        if not isinstance(loop, HandoffLoop):
            return await self._runtime.drive_async(is_done, end_ms, yield_to_other_coroutines)
        if not is_done():  # of a handler: it sleeps, the world stands only while its loop runs
            event = loop.create_event()
            sleeper = SleepingHandler(is_done, end_ms, lambda: loop.post(event.set))
            self._sleepers[sleeper] = None
            try:
                await event.wait()
            finally:
                self._sleepers.pop(sleeper, None)
        return is_done()

    def _wake_sleepers(self) -> None:
        for sleeper in list(self._sleepers):
            if sleeper.is_done() or (sleeper.deadline_ms is not None and sleeper.deadline_ms <= self._runtime.now_ms):
                del self._sleepers[sleeper]
                sleeper.wake()

    # ---- both -----------------------------------------------------------------------------------------------

    def begin(self, make: RequestFactory, deadline_ms: int | None) -> Call:
        with self._runtime.driving():
            asked = self._history.begin_request(make)
            if isinstance(asked.message, WORK_CREATING_REQUESTS):
                self._submitted_by_thread.setdefault(threading.get_ident(), []).append(asked.message)
            return self._core.start(make, deadline_ms, asked)

    def _await_reply(self, call: Call) -> Any:
        try:
            self._runtime.drive_until(lambda: call.done, virtual_deadline_ms(call))
        except BaseException:
            self.abandon(call)
            raise
        finally:
            self.end_call(call)
        return unwrap_reply(call)

    def end_call(self, call: Call) -> None:
        """Its time is over."""
        if not call.done:
            self._core.give_up(call)
            self._history.record_response(call)

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        with self._runtime.driving():
            return self._core.subscribe(subscription, deadline_ms)

    def abandon(self, call: Call) -> None:
        """Who has made it went away. It may be done all the same."""
        self.end_call(call)
        self._core.abandon(call)

    _start_call = begin

    def unsubscribe(self, subscription: Subscription) -> None:
        with self._runtime.driving():
            self._core.unsubscribe(subscription)

    def is_quiescent_since(self, began_ms: int) -> bool:
        return bool(self._quiescence_reason(began_ms))

    def check_quiescence(self, began_ms: int) -> None:
        """Raises WaitTimeout: who waits since then would do so for ever."""
        if why := self._quiescence_reason(began_ms):
            waited_s = (self._runtime.now_ms - began_ms) / 1000
            raise WaitTimeout(
                f"stopped waiting after {waited_s:g} s of virtual time because the wait would never end: {why}"
            )

    def _quiescence_reason(self, began_ms: int) -> str:
        """Why nothing is going to happen any more, so that a wait without a time-out would never end."""
        if self._runtime.now_ms - began_ms <= QUIESCENCE_MS:
            return ""
        if any(isinstance(loop, HandoffLoop) and loop.is_blocked for loop in self._runtime.loops.values()):
            return (
                "a handler is blocking the event loop that other handlers need. Use `await handle.aresult()` instead "
                "of a blocking call."
            )
        if is_quiescent(self._runtime):
            return (
                "no task can make progress and nothing is scheduled. Is there a worker for this type and queue? "
                "`explain()` shows what the task is waiting for."
            )
        return ""

    @property
    def now_ms(self) -> int:
        return self._runtime.now_ms

    @property
    def is_quiescent(self) -> bool:
        return is_quiescent(self._runtime)

    def waiting(self, timeout: float | None) -> AbstractContextManager[None]:
        """Round a wait for an event."""
        return waiting_without_timeout(self._runtime) if timeout is None else nullcontext()

    def next_event(self, rows: queues_.SimpleQueue[Any], timeout: float | None) -> Any:
        """The next event. Raises queue.Empty after ``timeout`` seconds, or when no more can come."""
        world = self._runtime
        if not rows.empty():
            return rows.get_nowait()
        end_ms = None if timeout is None else world.now_ms + round(timeout * 1000)
        with world.driving(), self.waiting(timeout):
            while not world.drive_until(lambda: not rows.empty(), _earliest(world.now_ms + QUIESCENCE_MS, end_ms)):
                if (end_ms is not None and world.now_ms >= end_ms) or (end_ms is None and is_quiescent(world)):
                    break
        return rows.get_nowait()

    def close(self) -> None:
        self._core.close()
        self._record_finished_calls()
        self._disconnect()
        if self in self._runtime.actors:
            self._runtime.actors.remove(self)

    # ---- an actor of the world --------------------------------------------------------------------------------

    @property
    def sleeping(self) -> int:
        return len(self._sleepers)

    @property
    def sessions(self) -> dict[bytes, int]:
        return {}  # sessions of the test itself send heartbeats when it says so

    def due_ms(self) -> int | None:
        now_ms = self._runtime.now_ms + MONOTONIC_START_MS
        wakes_ms = self._wake_ms
        is_quiet = self._runtime.is_single_node and self._core.is_ready
        due = [sleeper.deadline_ms for sleeper in self._sleepers if sleeper.deadline_ms is not None]
        if wakes_ms is not None and not (is_quiet and wakes_ms > now_ms + KEEP_ALIVE_MS):
            due.append(wakes_ms - MONOTONIC_START_MS)  # else it is for a sign of life, which nobody asks for here
        return min(due, default=None)

    def pump(self) -> bool:
        core = self._core
        is_busy = self._flush()
        wire = self._connection
        if wire is not None:
            data = wire.read()
            if data:
                core.on_data(data)
                is_busy = True
            elif wire.is_at_eof:
                core.on_connection_lost("the broker closed the connection")
                is_busy = True
        while True:
            step = core.step()
            is_busy |= self._flush()
            match step:
                case Connect(address):
                    self._connect(address)
                case Close():
                    self._disconnect()
                case Wait(until_ms):
                    self._wake_ms = until_ms
                    break
            is_busy = True
        self._record_finished_calls()
        if self._sleepers:
            self._wake_sleepers()
        return is_busy

    def _record_finished_calls(self) -> None:
        for call in self._core.finished:
            self._history.record_response(call)
        self._core.finished.clear()

    def _connect(self, address: Address) -> None:
        self._disconnect()
        try:
            self._connection = self._runtime.connect(ENDPOINT, address)
        except ConnectFailed as refused:
            self._core.on_connect_failed(str(refused))
        else:
            self._core.on_connected()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _flush(self) -> bool:
        if self._connection is None or not self._core.has_output:
            return False
        self._connection.write(self._core.take_output())
        return True


def virtual_deadline_ms(call: Call) -> int | None:
    """In the world's time."""
    return None if call.deadline_ms is None else call.deadline_ms - MONOTONIC_START_MS


def unwrap_reply(call: Call) -> Any:
    if call.error is not None:
        raise call.error
    return call.reply


async def yield_to_other_coroutines(turns: int) -> None:
    """The other coroutines of this loop."""
    import anyio.lowlevel

    for _ in range(turns):
        await anyio.lowlevel.checkpoint()


def _earliest(*times_ms: int | None) -> int:
    return min(at_ms for at_ms in times_ms if at_ms is not None)


class SimulatedClient(Client):
    """``tq.Client`` in a simulated world."""

    def __init__(self, world: SimRuntime, history: HistoryRecorder, **options: Any) -> None:
        self._runtime = world
        self._history = history
        self.clock = world.clock
        super().__init__(world.addresses, clock=world.clock, random=world.random.fork(), name="tq-testing", **options)

    def _create_driver(self) -> None:
        self.driver = SimulatedDriver(self._core, self._runtime, self._history)
        self._driver = self.driver  # type: ignore[assignment]  # plays it
        self._run = self.driver.run
        self._operations.would_block_loop = is_in_async_handler  # others let the time go on by it

    def close(self) -> None:
        self.driver.close()

    def wait(self, id: TaskId, timeout: float | None = None, *, min_index: int = 0) -> TaskInfo:
        """As ``tq.Client.wait``. Without a time-out it ends, too, where nothing is
        going to happen any more: WaitTimeout."""
        steps = self._operations.wait(id, timeout, min_index=min_index)
        if self._chain is not None:
            steps = self._chain.around("wait", steps)
        return self.driver.run(time_skip.wait_with_skips(self.driver, self._runtime, steps, id, timeout))

    def hand_out(self, id: bytes, part: bytes) -> None:
        """For ``current().stream``."""
        self._runtime.streamed_parts[id].append(part)

    def handed_out(self, id: bytes, after: int) -> tuple[list[bytes], bool]:
        """What a task has handed out behind so many parts, as soon as there is more or it has ended; and whether that
        was all. Raises WaitTimeout."""
        parts = StreamWait(self._runtime, self.driver, id, after)
        with self._runtime.driving(), waiting_without_timeout(self._runtime):
            while not self._runtime.drive_until(parts.is_ready, parts.next_check_ms):
                parts.check_quiescence()
        return parts.take()

    @property
    def async_client(self) -> AsyncClient:
        """The same client for coroutines, over the same connection."""
        from tq.testing.async_client import SimulatedAsyncClient

        verbs = copy(self._operations)
        del verbs.would_block_loop  # who awaits does not
        return SimulatedAsyncClient(self._core, verbs, self._chain, self._random, self.driver, self._runtime)

    def events(
        self,
        id: TaskId | None = None,
        *,
        after: tuple[int, int] | None = None,
        timeout: float | None = None,
        **only: Unpack[EventFilters],
    ) -> SimulatedEvents:
        """As ``tq.Client.events``. Without a time-out it ends, too, when nothing is going to happen any more."""
        return SimulatedEvents(self.driver, self._operations, id, after, timeout, only)


class SimulatedEvents(Events):
    """The product's, which waits for the world."""

    def __init__(
        self,
        shell: SimulatedDriver,
        verbs: Operations,
        id: TaskId | None,
        after: tuple[int, int] | None,
        timeout: float | None,
        only: EventFilters,
    ) -> None:
        super().__init__(shell, verbs, id, after, timeout, only)  # type: ignore[arg-type]
        self._simulated_driver = shell

    def _wait_for_row(self) -> Any:
        return self._simulated_driver.next_event(self._rows, self._timeout)
