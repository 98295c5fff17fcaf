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

from tq.client.blocking_warning import is_handler
from tq.client.core import Call, ClientCore, Close, Connect, Make, Subscription, Wait
from tq.client.effects import Step, T, Verb
from tq.client.filters import EventFilters
from tq.client.ids import TaskId
from tq.client.io.runner import Runner
from tq.client.models import TaskInfo
from tq.client.operations.tasks import Verbs
from tq.client.sync_client import Client, Events
from tq.errors import WaitTimeout
from tq.protocol import messages as m
from tq.protocol.addresses import Address
from tq.testing import time_skip
from tq.testing.connection import Refused, Wire
from tq.testing.history import History
from tq.testing.loop_handoff import BatonLoop
from tq.testing.quiescence import CALM_MS, is_calm, waiting_for_ever
from tq.testing.runtime import KEEP_ALIVE_MS, MONOTONIC_START_MS, World
from tq.testing.streams import Parts
from tq.testing.time_skip import Leap

if TYPE_CHECKING:
    from tq.client.async_client import AsyncClient

ENDPOINT = "client"
BRINGS_WORK = (m.SubmitTask, m.RetryTasks, m.RunAgain, m.BeginJob)


@attrs.frozen(eq=False)
class Sleeper:
    """A handler that is a coroutine, and waits."""

    is_done: Callable[[], bool]
    end_ms: int | None
    wake: Callable[[], None]


class SimulatedShell(Runner):
    """As ``tq/client/io/sync_driver.py``; an actor of the world."""

    def __init__(self, core: ClientCore, world: World, history: History) -> None:
        self.settle: Callable[[list[m.Message]], None] = lambda brought: None  # called after what may bring work
        self.clock = world.clock
        self._core = core
        self._world = world
        self._history = history
        self._wire: Wire | None = None
        self._wakes_ms: int | None = None
        self._brought: dict[int, list[m.Message]] = {}  # by threads
        self._sleepers: dict[Sleeper, None] = {}
        world.actors.append(self)

    # ---- callers --------------------------------------------------------------------------------------------

    def run(self, verb: Verb[T]) -> T:
        """Do what a verb asks for until it returns."""
        with self._world.driving():
            result = super().run(verb)
            self.settle_brought()
            return result

    def settle_brought(self) -> None:
        """Work was brought, it may be: let it be done, if that is what this client is for."""
        brought = self._brought.pop(threading.get_ident(), None)
        if brought:
            with self._world.driving():
                self.settle(brought)

    def _do(self, step: Step, begun: list[Call]) -> Any:
        if isinstance(step, Leap):
            return self._world.drive(step.is_over, step.wait_ms / 1000)
        return super()._do(step, begun)

    def _pause(self, wait_ms: int) -> None:
        self._world.drive(lambda: False, wait_ms / 1000)

    def _give_up(self, calls: list[Call]) -> None:
        for call in calls:
            self.leave(call)

    # ---- coroutines -----------------------------------------------------------------------------------------

    async def until(self, is_done: Callable[[], bool], end_ms: int | None) -> bool:
        """Let the world go on, and other coroutines meanwhile, until it is done or
        that time has come. Whether it is done."""
        loop = self._world.loop_here()
        if not isinstance(loop, BatonLoop):
            return await self._world.drive_async(is_done, end_ms, let_others_run)
        if not is_done():  # of a handler: it sleeps, the world stands only while its loop runs
            event = loop.event()
            sleeper = Sleeper(is_done, end_ms, lambda: loop.post(event.set))
            self._sleepers[sleeper] = None
            try:
                await event.wait()
            finally:
                self._sleepers.pop(sleeper, None)
        return is_done()

    def _wake_sleepers(self) -> None:
        for sleeper in list(self._sleepers):
            if sleeper.is_done() or (sleeper.end_ms is not None and sleeper.end_ms <= self._world.now_ms):
                del self._sleepers[sleeper]
                sleeper.wake()

    # ---- both -----------------------------------------------------------------------------------------------

    def begin(self, make: Make, deadline_ms: int | None) -> Call:
        with self._world.driving():
            asked = self._history.called(make)
            if isinstance(asked.message, BRINGS_WORK):
                self._brought.setdefault(threading.get_ident(), []).append(asked.message)
            return self._core.start(make, deadline_ms, asked)

    def _await(self, call: Call) -> Any:
        try:
            self._world.drive_until(lambda: call.done, end_of(call))
        except BaseException:
            self.abandon(call)
            raise
        finally:
            self.leave(call)
        return reply_of(call)

    def leave(self, call: Call) -> None:
        """Its time is over."""
        if not call.done:
            self._core.give_up(call)
            self._history.answered(call)

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        with self._world.driving():
            return self._core.subscribe(subscription, deadline_ms)

    def abandon(self, call: Call) -> None:
        """Who has made it went away. It may be done all the same."""
        self.leave(call)
        self._core.abandon(call)

    _begin = begin

    def unsubscribe(self, subscription: Subscription) -> None:
        with self._world.driving():
            self._core.unsubscribe(subscription)

    def is_calm_since(self, began_ms: int) -> bool:
        return bool(self._why_calm(began_ms))

    def check_calm(self, began_ms: int) -> None:
        """Raises WaitTimeout: who waits since then would do so for ever."""
        if why := self._why_calm(began_ms):
            waited_s = (self._world.now_ms - began_ms) / 1000
            raise WaitTimeout(
                f"stopped waiting after {waited_s:g} s of virtual time because the wait would never end: {why}"
            )

    def _why_calm(self, began_ms: int) -> str:
        """Why nothing is going to happen any more, so that a wait without a time-out would never end."""
        if self._world.now_ms - began_ms <= CALM_MS:
            return ""
        if any(isinstance(loop, BatonLoop) and loop.is_held_up for loop in self._world.loops.values()):
            return (
                "a handler is blocking the event loop that other handlers need. Use `await handle.aresult()` instead "
                "of a blocking call."
            )
        if is_calm(self._world):
            return (
                "no task can make progress and nothing is scheduled. Is there a worker for this type and queue? "
                "`explain()` shows what the task is waiting for."
            )
        return ""

    @property
    def now_ms(self) -> int:
        return self._world.now_ms

    @property
    def is_calm(self) -> bool:
        return is_calm(self._world)

    def waiting(self, timeout: float | None) -> AbstractContextManager[None]:
        """Round a wait for an event."""
        return waiting_for_ever(self._world) if timeout is None else nullcontext()

    def next_row(self, rows: queues_.SimpleQueue[Any], timeout: float | None) -> Any:
        """The next event. Raises queue.Empty after ``timeout`` seconds, or when no more can come."""
        world = self._world
        if not rows.empty():
            return rows.get_nowait()
        end_ms = None if timeout is None else world.now_ms + round(timeout * 1000)
        with world.driving(), self.waiting(timeout):
            while not world.drive_until(lambda: not rows.empty(), _soonest(world.now_ms + CALM_MS, end_ms)):
                if (end_ms is not None and world.now_ms >= end_ms) or (end_ms is None and is_calm(world)):
                    break
        return rows.get_nowait()

    def close(self) -> None:
        self._core.close()
        self._take_finished()
        self._hang_up()
        if self in self._world.actors:
            self._world.actors.remove(self)

    # ---- an actor of the world --------------------------------------------------------------------------------

    @property
    def sleeping(self) -> int:
        return len(self._sleepers)

    @property
    def sessions(self) -> dict[bytes, int]:
        return {}  # sessions of the test itself send heartbeats when it says so

    def due_ms(self) -> int | None:
        now_ms = self._world.now_ms + MONOTONIC_START_MS
        wakes_ms = self._wakes_ms
        is_quiet = self._world.is_alone and self._core.is_on_its_way
        due = [sleeper.end_ms for sleeper in self._sleepers if sleeper.end_ms is not None]
        if wakes_ms is not None and not (is_quiet and wakes_ms > now_ms + KEEP_ALIVE_MS):
            due.append(wakes_ms - MONOTONIC_START_MS)  # else it is for a sign of life, which nobody asks for here
        return min(due, default=None)

    def pump(self) -> bool:
        core = self._core
        is_busy = self._flush()
        wire = self._wire
        if wire is not None:
            data = wire.read()
            if data:
                core.received(data)
                is_busy = True
            elif wire.is_over:
                core.lost("the broker closed the connection")
                is_busy = True
        while True:
            step = core.step()
            is_busy |= self._flush()
            match step:
                case Connect(address):
                    self._connect(address)
                case Close():
                    self._hang_up()
                case Wait(until_ms):
                    self._wakes_ms = until_ms
                    break
            is_busy = True
        self._take_finished()
        if self._sleepers:
            self._wake_sleepers()
        return is_busy

    def _take_finished(self) -> None:
        for call in self._core.finished:
            self._history.answered(call)
        self._core.finished.clear()

    def _connect(self, address: Address) -> None:
        self._hang_up()
        try:
            self._wire = self._world.dial(ENDPOINT, address)
        except Refused as refused:
            self._core.connect_failed(str(refused))
        else:
            self._core.connected()

    def _hang_up(self) -> None:
        if self._wire is not None:
            self._wire.close()
            self._wire = None

    def _flush(self) -> bool:
        if self._wire is None or not self._core.has_output:
            return False
        self._wire.write(self._core.take_output())
        return True


def end_of(call: Call) -> int | None:
    """In the world's time."""
    return None if call.deadline_ms is None else call.deadline_ms - MONOTONIC_START_MS


def reply_of(call: Call) -> Any:
    if call.error is not None:
        raise call.error
    return call.reply


async def let_others_run(turns: int) -> None:
    """The other coroutines of this loop."""
    import anyio.lowlevel

    for _ in range(turns):
        await anyio.lowlevel.checkpoint()


def _soonest(*times_ms: int | None) -> int:
    return min(at_ms for at_ms in times_ms if at_ms is not None)


class SimulatedClient(Client):
    """``tq.Client`` in a simulated world."""

    def __init__(self, world: World, history: History, **options: Any) -> None:
        self._world = world
        self._history = history
        self.clock = world.clock
        super().__init__(world.addresses, clock=world.clock, random=world.random.fork(), name="tq-testing", **options)

    def _begin(self) -> None:
        self.shell = SimulatedShell(self._core, self._world, self._history)
        self._shell = self.shell  # type: ignore[assignment]  # plays it
        self._run = self.shell.run
        self._verbs.stops_loop = is_handler  # others let the time go on by it

    def close(self) -> None:
        self.shell.close()

    def wait(self, id: TaskId, timeout: float | None = None, *, min_index: int = 0) -> TaskInfo:
        """As ``tq.Client.wait``. Without a time-out it ends, too, where nothing is
        going to happen any more: WaitTimeout."""
        steps = self._verbs.wait(id, timeout, min_index=min_index)
        if self._chain is not None:
            steps = self._chain.around("wait", steps)
        return self.shell.run(time_skip.wait(self.shell, self._world, steps, id, timeout))

    def hand_out(self, id: bytes, part: bytes) -> None:
        """For ``current().stream``."""
        self._world.parts[id].append(part)

    def handed_out(self, id: bytes, after: int) -> tuple[list[bytes], bool]:
        """What a task has handed out behind so many parts, as soon as there is more or it has ended; and whether that
        was all. Raises WaitTimeout."""
        parts = Parts(self._world, self.shell, id, after)
        with self._world.driving(), waiting_for_ever(self._world):
            while not self._world.drive_until(parts.are_there, parts.look_ms):
                parts.look()
        return parts.take()

    @property
    def async_client(self) -> AsyncClient:
        """The same client for coroutines, over the same connection."""
        from tq.testing.async_client import SimulatedAsyncClient

        verbs = copy(self._verbs)
        del verbs.stops_loop  # who awaits does not
        return SimulatedAsyncClient(self._core, verbs, self._chain, self._random, self.shell, self._world)

    def events(
        self,
        id: TaskId | None = None,
        *,
        after: tuple[int, int] | None = None,
        timeout: float | None = None,
        **only: Unpack[EventFilters],
    ) -> SimulatedEvents:
        """As ``tq.Client.events``. Without a time-out it ends, too, when nothing is going to happen any more."""
        return SimulatedEvents(self.shell, self._verbs, id, after, timeout, only)


class SimulatedEvents(Events):
    """The product's, which waits for the world."""

    def __init__(
        self,
        shell: SimulatedShell,
        verbs: Verbs,
        id: TaskId | None,
        after: tuple[int, int] | None,
        timeout: float | None,
        only: EventFilters,
    ) -> None:
        super().__init__(shell, verbs, id, after, timeout, only)  # type: ignore[arg-type]
        self._waits = shell

    def _take(self) -> Any:
        return self._waits.next_row(self._rows, self._timeout)
