"""The I/O driver of the clients in a simulation.

Instead of using threads and sockets, it advances the simulation until the response arrives. The coroutines of a test do
the same (``async_client.py``), whereas those of handlers sleep while the simulation runs.
"""

import queue as stdlib_queue
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import attrs
lazy import anyio.lowlevel

from tq.client.core import ClientCore, Close, Connect, Wait
from tq.client.effects import Effect, Operation
from tq.client.io.runner import Runner
from tq.client.requests import Call, RequestFactory, Subscription
from tq.errors import WaitTimeout
from tq.protocol import messages as m
from tq.protocol.addresses import Address
from tq.testing.connection import ConnectFailed, SimulatedConnection
from tq.testing.history import HistoryRecorder
from tq.testing.lasting_pauses import describe_lasting_pause
from tq.testing.loop_handoff import HandoffLoop
from tq.testing.quiescence import QUIESCENCE_MS, is_quiescent, waiting_without_timeout
from tq.testing.runtime import KEEP_ALIVE_MS, MONOTONIC_START_MS, SimRuntime
from tq.testing.time_skip import TimeSkip

ENDPOINT = "client"
ReadAuth = Callable[[], list[str] | None]
"""Returns the credentials for a new connection, or None without an API key."""


@attrs.frozen(eq=False)
class SleepingHandler:
    """A handler's coroutine that is waiting for a condition or a deadline."""

    is_done: Callable[[], bool]
    deadline_ms: int | None
    wake: Callable[[], None]


class SimulatedDriver(Runner):
    """Replaces the blocking client's I/O driver. It is an ``Actor`` of the simulation."""

    def __init__(self, core: ClientCore, runtime: SimRuntime, history: HistoryRecorder, read_auth: ReadAuth) -> None:
        self.on_work_submitted: Callable[[list[m.Message]], None] = lambda requests: (
            None
        )  # Called after requests that can create work.
        self.clock = runtime.clock
        self._core = core
        self._read_auth = read_auth
        self._runtime = runtime
        # Records every request and response, so that the simulation can check tq's guarantees.
        self._history = history
        self._connection: SimulatedConnection | None = None
        # The monotonic time at which the client's protocol logic next has to run, or None.
        self._wake_ms: int | None = None
        # By thread ID: the requests that have not been passed to ``on_work_submitted`` yet.
        self._submitted_by_thread: dict[int, list[m.Message]] = {}
        # The coroutines of async task handlers that are waiting for this client.
        self._sleepers: dict[SleepingHandler, None] = {}
        runtime.actors.append(self)

    # ---- callers --------------------------------------------------------------------------------------------

    def run[T](self, operation: Operation[T]) -> T:
        """Run a client method to its end. Inside ``tq.testing.inline``, also run the tasks that it has submitted."""
        with self._runtime.driving():
            result = super().run(operation)
            self.run_submitted_work()
            return result

    def run_submitted_work(self) -> None:
        """Pass the calling thread's recent requests that can make tasks runnable to the ``on_work_submitted`` callback.

        Examples are submissions and retries. ``tq.testing.inline`` sets the callback in order to run those tasks
        immediately. By default, the callback does nothing.
        """
        requests = self._submitted_by_thread.pop(threading.get_ident(), None)
        if requests:
            with self._runtime.driving():
                self.on_work_submitted(requests)

    def _perform(self, effect: Effect, started_calls: list[Call]) -> Any:
        if isinstance(effect, TimeSkip):
            return self._runtime.drive(effect.is_done, effect.wait_ms / 1000)
        return super()._perform(effect, started_calls)

    def _pause(self, wait_ms: int) -> None:
        self._runtime.drive(lambda: False, wait_ms / 1000)

    def _give_up(self, calls: list[Call]) -> None:
        for call in calls:
            self.end_call(call)

    # ---- coroutines -----------------------------------------------------------------------------------------

    async def wait_until(self, is_done: Callable[[], bool], end_ms: int | None) -> bool:
        """Wait until ``is_done`` returns True or the virtual time reaches ``end_ms``. Return the result of ``is_done``.

        If the test's own coroutine calls this, it advances the simulation while it waits. An async task handler cannot
        do that, because the simulation is paused while the handlers' event loop (a ``HandoffLoop``) runs. A handler
        therefore sleeps until the simulation wakes it.
        """
        loop = self._runtime.current_loop()
        if not isinstance(loop, HandoffLoop):
            return await self._runtime.drive_async(is_done, end_ms, yield_to_other_coroutines)
        if not is_done():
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

    # ---- blocking and async callers -------------------------------------------------------------------

    def begin(self, make_request: RequestFactory, deadline_ms: int | None) -> Call:
        """Start a request. If it can make a task runnable, also save it for ``run_submitted_work``."""
        with self._runtime.driving():
            request = self._history.begin_request(make_request)
            if isinstance(request.message, m.Request) and request.message.CREATES_WORK:
                self._submitted_by_thread.setdefault(threading.get_ident(), []).append(request.message)
            return self._core.start(make_request, deadline_ms, request)

    def _await_reply(self, call: Call) -> Any:
        """Advance the simulation until the call is answered or times out, and return its reply or raise its error."""
        try:
            self._runtime.drive_until(lambda: call.done, virtual_deadline_ms(call))
        except BaseException:
            self.abandon(call)
            raise
        finally:
            self.end_call(call)
        return unwrap_reply(call)

    def end_call(self, call: Call) -> None:
        """Fail a request (``call``) with a timeout error if it has no reply yet."""
        if not call.done:
            self._core.give_up(call)
            self._history.record_response(call)

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        with self._runtime.driving():
            return self._core.subscribe(subscription, deadline_ms)

    def abandon(self, call: Call) -> None:
        """Drop a call whose caller was interrupted. The request may still take effect."""
        self.end_call(call)
        self._core.abandon(call)

    _start_call = begin

    def unsubscribe(self, subscription: Subscription) -> None:
        with self._runtime.driving():
            self._core.unsubscribe(subscription)

    def is_quiescent_since(self, started_ms: int) -> bool:
        """Return whether a wait that began at ``started_ms`` would never end, because nothing can make progress."""
        return bool(self._quiescence_reason(started_ms))

    def check_quiescence(self, started_ms: int) -> None:
        """Raise ``WaitTimeout`` if no task can progress, so a wait that began at ``started_ms`` would never end."""
        if reason := self._quiescence_reason(started_ms):
            waited_s = (self._runtime.now_ms - started_ms) / 1000
            raise WaitTimeout(
                f"stopped waiting after {waited_s:g} s of virtual time because the wait would never end: {reason}"
            )

    def _quiescence_reason(self, started_ms: int) -> str:
        """Return why a wait without a timeout would never end, or an empty string if it still might."""
        if self._runtime.now_ms - started_ms <= QUIESCENCE_MS:
            return ""
        if any(isinstance(loop, HandoffLoop) and loop.is_blocked for loop in self._runtime.loops.values()):
            return (
                "a handler is blocking the event loop that other handlers need. Use the asynchronous form of the "
                "blocking call."
            )
        if is_quiescent(self._runtime, started_ms):
            leader = self._runtime.leader()
            if leader is not None and (pause := describe_lasting_pause(self._runtime.broker(leader).txn)):
                return f"no task can make progress, and {pause}."
            return (
                "no task can make progress and nothing is scheduled. Is there a worker for this type and queue? "
                "`explain()` shows what the task is waiting for."
            )
        return ""

    @property
    def now_ms(self) -> int:
        return self._runtime.now_ms

    def is_quiescent(self, started_ms: int) -> bool:
        """Return whether nothing in the simulation can make progress, for a wait that began at ``started_ms``."""
        return is_quiescent(self._runtime, started_ms)

    def waiting(self, timeout: float | None) -> AbstractContextManager[None]:
        """Return a context manager to hold during a wait. If ``timeout`` is None, it counts the wait as unlimited.

        The simulation uses that count to detect a deadlock, in which the test and all task handlers are waiting without
        a timeout.
        """
        return waiting_without_timeout(self._runtime) if timeout is None else nullcontext()

    def next_event(self, rows: stdlib_queue.SimpleQueue[Any], timeout: float | None) -> Any:
        """Advance the simulation until the subscription's queue ``rows`` has an event, and return that event.

        Raises ``queue.Empty`` after ``timeout`` virtual seconds. Without a timeout, it is raised once nothing in the
        simulation can make progress.
        """
        runtime = self._runtime
        if not rows.empty():
            return rows.get_nowait()
        started_ms = runtime.now_ms
        end_ms = None if timeout is None else started_ms + round(timeout * 1000)
        with runtime.driving(), self.waiting(timeout):
            while not runtime.drive_until(lambda: not rows.empty(), _earliest(runtime.now_ms + QUIESCENCE_MS, end_ms)):
                if is_quiescent(runtime, started_ms) if end_ms is None else runtime.now_ms >= end_ms:
                    break
        return rows.get_nowait()

    def close(self) -> None:
        """Close the client, disconnect from the simulated broker, and leave the simulation."""
        self._core.close()
        # Closing ends the open requests. Add their outcomes to the history that the simulation checks.
        self._record_finished_calls()
        self._disconnect()
        if self in self._runtime.actors:
            self._runtime.actors.remove(self)

    # ---- the Actor interface --------------------------------------------------------------------------

    @property
    def sleeping(self) -> int:
        """The number of task handlers' coroutines that are waiting for this client. Deadlock detection counts them."""
        return len(self._sleepers)

    @property
    def sessions(self) -> dict[bytes, int]:
        """The worker sessions that this actor keeps alive automatically, with their lease counts. A client has none."""
        return {}  # The test sends the heartbeats of its own sessions.

    def due_ms(self) -> int | None:
        """Return the virtual time at which this client next has something to do, or None."""
        # ``_wake_ms`` is on the client's monotonic clock, which is ``MONOTONIC_START_MS`` ahead of the virtual time.
        now_ms = self._runtime.now_ms + MONOTONIC_START_MS
        wake_ms = self._wake_ms
        # On a working connection, a distant wakeup is only a keepalive. A single node needs none, so time can skip it.
        can_skip_keepalives = self._runtime.is_single_node and self._core.is_ready
        due = [sleeper.deadline_ms for sleeper in self._sleepers if sleeper.deadline_ms is not None]
        if wake_ms is not None and not (can_skip_keepalives and wake_ms > now_ms + KEEP_ALIVE_MS):
            due.append(wake_ms - MONOTONIC_START_MS)
        return min(due, default=None)

    def pump(self) -> bool:
        """Exchange bytes with the simulated broker, and run the client's protocol logic until it has to wait.

        Return whether anything happened.
        """
        core = self._core
        is_busy = self._flush()
        connection = self._connection
        if connection is not None:
            data = connection.read()
            if data:
                core.on_data(data)
                is_busy = True
            elif connection.is_at_eof:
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
        except ConnectFailed as error:
            self._core.on_connect_failed(str(error))
        else:
            self._core.on_connected(self._read_auth())

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _flush(self) -> bool:
        """Write the client's queued bytes to the simulated connection, and return whether there were any."""
        if self._connection is None or not self._core.has_output:
            return False
        self._connection.write(self._core.take_output())
        return True


def virtual_deadline_ms(call: Call) -> int | None:
    """Return a request's deadline in virtual time, or None if it has no deadline.

    The request stores its deadline on the client's monotonic clock, which is ``MONOTONIC_START_MS`` ahead of that time.
    """
    return None if call.deadline_ms is None else call.deadline_ms - MONOTONIC_START_MS


def unwrap_reply(call: Call) -> Any:
    """Return the call's reply, or raise its error."""
    if call.error is not None:
        raise call.error
    return call.reply


def _earliest(*times_ms: int | None) -> int:
    return min(at_ms for at_ms in times_ms if at_ms is not None)


async def yield_to_other_coroutines(turns: int) -> None:

    for _ in range(turns):
        await anyio.lowlevel.checkpoint()
