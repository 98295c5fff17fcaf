"""The worker with sockets and time: moves messages and jobs between the core, the broker and the executors.

Whatever happens ends in a *turn*: let the core step, send what it says, start and stop what it wants. A burst (one
read of the socket, one batch of handlers that ended) is one turn, so that its outcomes leave in one message and one
system call.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final

import trio

from tq.errors import TqError
from tq.net.options import ConnectionOptions
from tq.protocol.addresses import DISCOVERED_TIMEOUT_MS, AddressRotation, backoff_ms, parse_one
from tq.protocol.messages import Nodes, RememberReply
from tq.protocol.outcomes import AttemptOutcome
from tq.protocol.peer import CONNECT_TIMEOUT_MS, ConnectionLost
from tq.system import Clock, Random
from tq.worker.attempts.attempt import Executor, RunningAttempt
from tq.worker.attempts.side_channel import STEP_BATCH_TASKS
from tq.worker.core import (
    INTERNAL_ERROR_EVENT,
    UNREPORTABLE_EVENT,
    UPDATE_RETRY_EVENT,
    WORKER_REJECTED_EVENT,
    WorkerCore,
    WorkerState,
)
from tq.worker.log import get_log
from tq.worker.session.connection import Connection, connect
from tq.worker.session.dns import CachingResolver
from tq.worker.session.queue_warnings import UNKNOWN_QUEUE_EVENT

LOG_EVERY_FAILURES: Final = 20  # every so many failures to connect, after the first

WARNING_EVENTS: Final = frozenset({
    "handler did not stop and still occupies its slot", "task process crashed", "attempt failed",
    "broker rejected an outcome", "could not close the session", "drain timed out, releasing unfinished tasks",
    "task of an unregistered type released", "task needs a newer version of tq", "session lost",
    "broker is not responding",
    INTERNAL_ERROR_EVENT, UPDATE_RETRY_EVENT, UNREPORTABLE_EVENT, WORKER_REJECTED_EVENT, UNKNOWN_QUEUE_EVENT,
})  # fmt: skip
DEBUG_EVENTS: Final = frozenset({"broker asked to retry later"})


class WorkerDriver:
    """``run`` and ``connect`` are tasks; all else is called on the loop's thread."""

    def __init__(self, core: WorkerCore, access: ConnectionOptions, client: str, clock: Clock, random: Random) -> None:
        self.executors: Mapping[str, Executor] = {}
        self.on_session: Callable[[], None] = lambda: None  # called when one was opened
        self._core = core
        self._access = access
        self._addresses = AddressRotation(access.addresses, access.pin)
        self._rejections = 0  # in a row
        self._client_name = client
        self._clock = clock
        self._random = random
        self._resolver = CachingResolver()
        self._log = get_log()
        self._connection: Connection | None = None
        self._connection_scope = trio.CancelScope()  # of the present connection
        self._sleep_scope = trio.CancelScope()  # of the sleep until something happens
        self._is_woken = False
        self._is_starting = False
        self._sleeping_task: trio.lowlevel.Task | None = None
        self._wake_ms = math.inf
        self._session: bytes | None = None

    # ---- turns -------------------------------------------------------------------------------------

    def on_finished(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        """A handler is over: the executors call this."""
        self._core.on_finished(job, said)
        if self._core.attempts.to_start:
            self._start_attempts()  # what was at hand begins without a turn
        self.wake()

    def _start_attempts(self) -> None:
        """One that cannot be started is finished within; what follows it is for the
        loop here, not for another one inside."""
        jobs = self._core.attempts
        if self._is_starting:
            return
        self._is_starting = True
        while jobs.to_start:
            orders, jobs.to_start = jobs.to_start, []
            for job in orders:
                self.executors[job.handler.executor].start(job)
        self._is_starting = False

    def wake(self) -> None:
        """Have a turn soon."""
        self._is_woken = True
        if self._sleeping_task is not None:
            sleeper, self._sleeping_task = self._sleeping_task, None
            trio.lowlevel.reschedule(sleeper)

    def create_threadsafe_wake(self, soon: Callable[[Callable[[], object]], object]) -> Callable[[], None]:
        """``poke`` for any thread. ``soon`` would take a turn of the loop to wake the loop that runs."""
        thread = threading.get_ident()

        def poke() -> None:
            if threading.get_ident() == thread:
                self.wake()
            else:
                soon(self.wake)

        return poke

    def drain(self) -> None:
        self._core.drain()
        self.wake()

    def quit(self) -> None:
        """Say good-bye without waiting for an answer."""
        out = self._core.final_messages()
        if out and self._connection is not None:
            self._connection.send(out)
        self.wake()

    async def run(self) -> None:
        """Turns, until the worker is over."""
        core = self._core
        task = trio.lowlevel.current_task()

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self._sleeping_task = None
            return trio.lowlevel.Abort.SUCCEEDED

        while True:
            with trio.CancelScope() as self._sleep_scope:  # for many turns: to enter one takes as long as half a turn
                while True:
                    self._is_woken = False
                    self._tick()
                    if core.state is WorkerState.STOPPED:
                        self._connection_scope.cancel()
                        return
                    wake_ms = core.wake_ms()
                    self._wake_ms = math.inf if wake_ms is None else wake_ms
                    if self._is_woken:
                        await trio.lowlevel.checkpoint()
                        continue
                    self._sleep_scope.deadline = self._trio_deadline()
                    self._sleeping_task = task
                    await trio.lowlevel.wait_task_rescheduled(abort)

    def _tick(self) -> None:
        core = self._core
        out = core.step()
        jobs = core.attempts
        if jobs.to_start:
            self._start_attempts()  # somebody waits for them, and nobody for the next claim
        if out and self._connection is not None:
            for message, error in self._connection.send(out):
                core.on_request_failed(message.rid, error)  # type: ignore[attr-defined]  # every request has one
                self.wake()
        if jobs.to_stop:
            orders, jobs.to_stop = jobs.to_stop, []
            for job in orders:
                self.executors[job.handler.executor].stop(job)
        if jobs.to_kill:
            orders, jobs.to_kill = jobs.to_kill, []
            for job in orders:
                self.executors[job.handler.executor].kill(job)
        if core.session is not self._session:
            self._session = core.session
            if self._session is not None:
                self._addresses.pin.is_confirmed = True
                self.on_session()
        if core.log_events:
            self._flush_log_events()
        if core.should_reconnect:
            self._connection_scope.cancel()

    def _tick_now(self) -> None:
        """A turn within another task than ``run``, which may have to wake earlier for it."""
        core = self._core
        self._tick()
        if core.state is WorkerState.STOPPED:
            self.wake()
            return
        wake_ms = core.wake_ms()
        if wake_ms is not None and wake_ms < self._wake_ms:
            self._wake_ms = wake_ms
            self._sleep_scope.deadline = self._trio_deadline()

    def _trio_deadline(self) -> float:
        if self._wake_ms == math.inf:
            return math.inf
        return trio.current_time() + max(0, self._wake_ms - self._clock.monotonic_ms()) / 1000

    def _flush_log_events(self) -> None:
        notes, self._core.log_events = self._core.log_events, []
        for event, values in notes:
            if event in WARNING_EVENTS:
                self._log.warning(event, **values)
            elif event in DEBUG_EVENTS:
                self._log.debug(event, **values)
            else:
                self._log.info(event, **values)

    # ---- connections -------------------------------------------------------------------------------

    async def keep_connected(self) -> None:
        """Have a connection, again and again, with backoff while none of them serves us."""
        core = self._core
        failures = 0
        while True:
            answers = core.success_count
            reason = await self._connect_once()
            failures = 1 if core.success_count > answers else failures + 1
            if failures == 1 or failures % LOG_EVERY_FAILURES == 0:
                brokers = str(self._addresses)
                self._log.warning("not connected", reason=reason, brokers=brokers, failures=failures)
            hint, core.leader_hint = core.leader_hint, None  # a hint that was kept would hide every other address
            self._addresses.prefer(hint, self._clock.monotonic_ms())
            await trio.sleep(backoff_ms(failures, self._random.below(1 << 16)) / 1000)

    async def _connect_once(self) -> str:
        """One connection, from its beginning to its end. Why it ended."""
        address = self._addresses.next_address()
        is_strange = self._addresses.is_discovered(address)
        try:
            connection = await connect(
                address, self._access, self._resolver, DISCOVERED_TIMEOUT_MS if is_strange else CONNECT_TIMEOUT_MS
            )
        except ConnectionLost as lost:
            self._addresses.on_failure(address, self._clock.monotonic_ms())
            return str(lost)
        except TqError as error:
            return self._on_rejected(error)
        try:
            return await self._serve_connection(connection)
        finally:
            if self._connection is connection:
                self._connection = None
                self._core.on_disconnected()
            connection.close()

    async def _serve_connection(self, connection: Connection) -> str:
        core, address = self._core, parse_one(connection.address)
        try:
            hello = await connection.handshake(self._client_name)
            self._addresses.admit(hello, address, self._clock.monotonic_ms())
        except ConnectionLost as lost:
            self._addresses.on_failure(address, self._clock.monotonic_ms())
            return str(lost)
        except TqError as error:
            return self._on_rejected(error)
        self._rejections = 0
        self._log.info("connected", broker=connection.address, node=hello.node, server=hello.server)
        self._connection = connection
        core.on_connected(hello)
        reason = "the worker closed the connection"
        try:
            async with trio.open_nursery() as nursery:
                self._connection_scope = nursery.cancel_scope
                nursery.start_soon(connection.drain_output)
                self._tick_now()
                while True:
                    messages = await connection.read()
                    for message in messages:
                        core.on_message(message)
                        if message.__class__ is RememberReply and len(message.items) >= STEP_BATCH_TASKS:
                            await self._yield_to_handlers()
                        elif message.__class__ is Nodes:
                            self._addresses.learn(message, hello.cluster_id)
                    self._tick_now()
        except* ConnectionLost as group:
            reason = _first_message(group)
        return reason

    async def _yield_to_handlers(self) -> None:
        """Functions that go on now: what they do next is on its way before others do. See ``asides.TOGETHER``."""
        await trio.lowlevel.checkpoint()  # they begin
        await trio.lowlevel.checkpoint()  # each has come to where it waits again
        self._tick_now()

    def _on_rejected(self, error: TqError) -> str:
        """A broker that does not know our key may know less than the others: what counts is that as many as there are
        have said no."""
        if not error.retryable:
            self._rejections += 1
            if self._rejections >= len(self._addresses):
                self._core.on_worker_rejected(error)
                self.wake()
        return error.message


def _first_message(group: BaseExceptionGroup[Any]) -> str:
    error = group.exceptions[0]
    return _first_message(error) if isinstance(error, BaseExceptionGroup) else str(error)
