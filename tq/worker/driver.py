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
from tq.net.options import Access
from tq.protocol.addresses import STRANGE_MS, Addresses, backoff_ms, parse_one
from tq.protocol.messages import Nodes, RememberReply
from tq.protocol.outcomes import Said
from tq.protocol.peer import CONNECT_MS, Lost
from tq.system import Clock, Random
from tq.worker.attempts.attempt import Executor, Job
from tq.worker.attempts.side_channel import TOGETHER
from tq.worker.core import FAULT, NOT_TAKEN, NOTHING_SAID, REFUSED, State, WorkerCore
from tq.worker.log import get_log
from tq.worker.session.connection import Connection, dial
from tq.worker.session.dns import Names
from tq.worker.session.queue_warnings import UNKNOWN

FAILURES_TOLD: Final = 20  # every so many failures to connect, after the first

LOUD: Final = frozenset({
    "handler did not stop and still occupies its slot", "task process crashed", "attempt failed",
    "broker rejected an outcome", "could not close the session", "drain timed out, releasing unfinished tasks",
    "task of an unregistered type released", "task needs a newer version of tq", "session lost",
    "broker is not responding",
    FAULT, NOT_TAKEN, NOTHING_SAID, REFUSED, UNKNOWN,
})  # fmt: skip
QUIET: Final = frozenset({"broker asked to retry later"})


class Shell:
    """``run`` and ``connect`` are tasks; all else is called on the loop's thread."""

    def __init__(self, core: WorkerCore, access: Access, client: str, clock: Clock, random: Random) -> None:
        self.executors: Mapping[str, Executor] = {}
        self.on_session: Callable[[], None] = lambda: None  # called when one was opened
        self._core = core
        self._access = access
        self._addresses = Addresses(access.addresses, access.pin)
        self._refusals = 0  # in a row
        self._client = client
        self._clock = clock
        self._random = random
        self._names = Names()
        self._log = get_log()
        self._connection: Connection | None = None
        self._talk = trio.CancelScope()  # of the present connection
        self._alarm = trio.CancelScope()  # of the sleep until something happens
        self._is_poked = False
        self._is_starting = False
        self._sleeper: trio.lowlevel.Task | None = None
        self._wakes_ms = math.inf
        self._session: bytes | None = None

    # ---- turns -------------------------------------------------------------------------------------

    def finished(self, job: Job, said: Said) -> None:
        """A handler is over: the executors call this."""
        self._core.finished(job, said)
        if self._core.jobs.to_start:
            self._start_jobs()  # what was at hand begins without a turn
        self.poke()

    def _start_jobs(self) -> None:
        """One that cannot be started is finished within; what follows it is for the
        loop here, not for another one inside."""
        jobs = self._core.jobs
        if self._is_starting:
            return
        self._is_starting = True
        while jobs.to_start:
            orders, jobs.to_start = jobs.to_start, []
            for job in orders:
                self.executors[job.handler.executor].start(job)
        self._is_starting = False

    def poke(self) -> None:
        """Have a turn soon."""
        self._is_poked = True
        if self._sleeper is not None:
            sleeper, self._sleeper = self._sleeper, None
            trio.lowlevel.reschedule(sleeper)

    def poke_from(self, soon: Callable[[Callable[[], object]], object]) -> Callable[[], None]:
        """``poke`` for any thread. ``soon`` would take a turn of the loop to wake the loop that runs."""
        thread = threading.get_ident()

        def poke() -> None:
            if threading.get_ident() == thread:
                self.poke()
            else:
                soon(self.poke)

        return poke

    def drain(self) -> None:
        self._core.drain()
        self.poke()

    def quit(self) -> None:
        """Say good-bye without waiting for an answer."""
        out = self._core.farewell()
        if out and self._connection is not None:
            self._connection.send(out)
        self.poke()

    async def run(self) -> None:
        """Turns, until the worker is over."""
        core = self._core
        task = trio.lowlevel.current_task()

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self._sleeper = None
            return trio.lowlevel.Abort.SUCCEEDED

        while True:
            with trio.CancelScope() as self._alarm:  # for many turns: to enter one takes as long as half a turn
                while True:
                    self._is_poked = False
                    self._turn()
                    if core.state is State.OVER:
                        self._talk.cancel()
                        return
                    wake_ms = core.wake_ms()
                    self._wakes_ms = math.inf if wake_ms is None else wake_ms
                    if self._is_poked:
                        await trio.lowlevel.checkpoint()
                        continue
                    self._alarm.deadline = self._deadline()
                    self._sleeper = task
                    await trio.lowlevel.wait_task_rescheduled(abort)

    def _turn(self) -> None:
        core = self._core
        out = core.step()
        jobs = core.jobs
        if jobs.to_start:
            self._start_jobs()  # somebody waits for them, and nobody for the next claim
        if out and self._connection is not None:
            for message, error in self._connection.send(out):
                core.refused(message.rid, error)  # type: ignore[attr-defined]  # every request has one
                self.poke()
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
        if core.notes:
            self._tell_notes()
        if core.wants_reconnect:
            self._talk.cancel()

    def _turn_now(self) -> None:
        """A turn within another task than ``run``, which may have to wake earlier for it."""
        core = self._core
        self._turn()
        if core.state is State.OVER:
            self.poke()
            return
        wake_ms = core.wake_ms()
        if wake_ms is not None and wake_ms < self._wakes_ms:
            self._wakes_ms = wake_ms
            self._alarm.deadline = self._deadline()

    def _deadline(self) -> float:
        if self._wakes_ms == math.inf:
            return math.inf
        return trio.current_time() + max(0, self._wakes_ms - self._clock.monotonic_ms()) / 1000

    def _tell_notes(self) -> None:
        notes, self._core.notes = self._core.notes, []
        for event, values in notes:
            if event in LOUD:
                self._log.warning(event, **values)
            elif event in QUIET:
                self._log.debug(event, **values)
            else:
                self._log.info(event, **values)

    # ---- connections -------------------------------------------------------------------------------

    async def connect(self) -> None:
        """Have a connection, again and again, with backoff while none of them serves us."""
        core = self._core
        failures = 0
        while True:
            answers = core.answers
            reason = await self._serve_one()
            failures = 1 if core.answers > answers else failures + 1
            if failures == 1 or failures % FAILURES_TOLD == 0:
                brokers = str(self._addresses)
                self._log.warning("not connected", reason=reason, brokers=brokers, failures=failures)
            hint, core.leader = core.leader, None  # a hint that was kept would hide every other address
            self._addresses.prefer(hint, self._clock.monotonic_ms())
            await trio.sleep(backoff_ms(failures, self._random.below(1 << 16)) / 1000)

    async def _serve_one(self) -> str:
        """One connection, from its beginning to its end. Why it ended."""
        address = self._addresses.take()
        is_strange = self._addresses.is_strange(address)
        try:
            connection = await dial(address, self._access, self._names, STRANGE_MS if is_strange else CONNECT_MS)
        except Lost as lost:
            self._addresses.failed(address, self._clock.monotonic_ms())
            return str(lost)
        except TqError as error:
            return self._refused(error)
        try:
            return await self._talk_with(connection)
        finally:
            if self._connection is connection:
                self._connection = None
                self._core.disconnected()
            connection.close()

    async def _talk_with(self, connection: Connection) -> str:
        core, address = self._core, parse_one(connection.address)
        try:
            hello = await connection.greet(self._client)
            self._addresses.admit(hello, address, self._clock.monotonic_ms())
        except Lost as lost:
            self._addresses.failed(address, self._clock.monotonic_ms())
            return str(lost)
        except TqError as error:
            return self._refused(error)
        self._refusals = 0
        self._log.info("connected", broker=connection.address, node=hello.node, server=hello.server)
        self._connection = connection
        core.connected(hello)
        reason = "the worker closed the connection"
        try:
            async with trio.open_nursery() as nursery:
                self._talk = nursery.cancel_scope
                nursery.start_soon(connection.drain_output)
                self._turn_now()
                while True:
                    messages = await connection.read()
                    for message in messages:
                        core.received(message)
                        if message.__class__ is RememberReply and len(message.items) >= TOGETHER:
                            await self._let_run()
                        elif message.__class__ is Nodes:
                            self._addresses.learn(message, hello.cluster_id)
                    self._turn_now()
        except* Lost as group:
            reason = _first(group)
        return reason

    async def _let_run(self) -> None:
        """Functions that go on now: what they do next is on its way before others do. See ``asides.TOGETHER``."""
        await trio.lowlevel.checkpoint()  # they begin
        await trio.lowlevel.checkpoint()  # each has come to where it waits again
        self._turn_now()

    def _refused(self, error: TqError) -> str:
        """A broker that does not know our key may know less than the others: what counts is that as many as there are
        have said no."""
        if not error.retryable:
            self._refusals += 1
            if self._refusals >= len(self._addresses):
                self._core.turned_away(error)
                self.poke()
        return error.message


def _first(group: BaseExceptionGroup[Any]) -> str:
    error = group.exceptions[0]
    return _first(error) if isinstance(error, BaseExceptionGroup) else str(error)
