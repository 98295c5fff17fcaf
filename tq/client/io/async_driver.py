"""The tasks and the socket under the asynchronous client: moves bytes, wakes callers, decides nothing.

Theory. All is in one thread, on trio or on asyncio, by anyio. Callers start a call and write its bytes at once, as far
as the socket takes them; then they sleep until it is done. The *keeper* (``keep``) is the one task that lives as long
as the client: it does what the core asks for, connects, and lets time pass. Each connection has a task that reads, owns
its socket and closes it, and a second one only while the socket does not take what is written.

- Nothing is written behind an ``await``, so a caller that is cancelled never leaves half a frame: its bytes are the
  socket's or wait in the wire. It gives its call up, the broker is told, and a reply that still comes is dropped.
- The keeper gives up the calls whose deadline is over. It sleeps until the first of them, so it is woken by a call
  only if that is to end before all others.
- Besides it is woken when the core may have something new to say: after a start without connection, a lost
  connection, an answer that means "not now". On a good connection calls come and go without it.
- Callers that are woken together ask again together. The reader lets them, and then writes once for all.

Rejected: streams of anyio (their ``send`` may be cancelled in the middle of a frame, and asyncio's costs a buffer
more); a cancel scope with a time-out round each wait, a sixth of the processor time of a call.
"""

from __future__ import annotations

import math
import socket
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import anyio.abc
import anyio.lowlevel

from tq.client.core import Call, ClientCore, Close, Connect, RequestFactory, Subscription, Wait
from tq.client.fork_safety import register_for_fork
from tq.client.io.runner import AsyncRunner
from tq.client.io.stream import READ_BYTES, SocketStream
from tq.errors import InvalidState, TqError
from tq.net.connect import ConnectedSocket, EventLoop, connect_steps, describe_error, resolve_unix, run_async
from tq.net.options import ConnectionOptions
from tq.protocol.addresses import Address
from tq.system import Clock

COALESCE_CALLERS_MIN = 4  # woken at once; for fewer a system call each costs no more

Connector = Callable[[Address], Awaitable[ConnectedSocket]]
"""Connects; raises OSError, ConfigError."""


ANYIO = EventLoop(anyio.create_task_group, anyio.move_on_after, anyio.wait_readable, anyio.wait_writable)


async def open_socket(address: Address, access: ConnectionOptions) -> ConnectedSocket:
    """See ``dialing``."""
    try:
        found = resolve_unix(address) or await anyio.getaddrinfo(*address, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(f"{address[0]} is not a valid host name") from error
    return await run_async(connect_steps(access, address, found), ANYIO)


class AsyncDriver(AsyncRunner):
    def __init__(self, core: ClientCore, clock: Clock, open_: Connector) -> None:
        self._core = core
        self._clock = clock
        self._connector = open_
        self._stream = SocketStream(core)
        self._is_started = False
        self._is_closed = False
        self._tasks: anyio.abc.TaskGroup  # the keeper's: one task a connection
        self._connection_tasks: anyio.abc.TaskGroup | None = None  # of the present connection
        self._blocked_socket: socket.socket | None = None  # a task waits until it takes more
        self._is_coalescing = False  # the reader is going to write what callers ask for
        self._awaited_calls: set[Call] = set()
        self._next_wakeup_ms: float = math.inf  # the keeper
        self._wakeup: anyio.Event
        self._closed: anyio.Event
        self._owner_thread = 0  # the thread of the event loop that keeps it
        register_for_fork(self)

    def begin_anew(self) -> None:
        """In the child of a fork: the connection is the parent's."""
        self._owner_thread = 0

    # ---- callers -----------------------------------------------------------------------------------

    def _start_call(self, make: RequestFactory, deadline_ms: int | None) -> Call:
        self._check_usable()
        call = self._core.start(make, deadline_ms, anyio.Event())
        self._after_start()
        return call

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        self._check_usable()
        call = self._core.subscribe(subscription, deadline_ms, anyio.Event())
        self._after_start()
        return call

    async def _pause(self, wait_ms: int) -> None:
        with anyio.move_on_after(wait_ms / 1000):
            await self._closed.wait()

    def _give_up(self, calls: list[Call]) -> None:
        for call in calls:
            self._core.give_up(call)
        self._flush()

    def unsubscribe(self, subscription: Subscription) -> None:
        self._check_owner_thread()
        self._core.unsubscribe(subscription)
        self._flush()

    def _check_usable(self) -> None:
        if not self._is_started and not self._is_closed:
            raise InvalidState("this client is not open. Use it inside `async with AsyncClient(...) as client:`.")
        self._check_owner_thread()

    def _check_owner_thread(self) -> None:
        """An event loop does not hear what is done from elsewhere, and two threads would have the core at once."""
        if self._is_started and threading.get_ident() != self._owner_thread:
            raise InvalidState(
                "this client belongs to the event loop that opened it. Open a separate AsyncClient in each process "
                "and event loop, or share one Client between threads."
            )

    def _after_start(self) -> None:
        if self._core.has_output and not self._is_coalescing:
            self._flush()
        if not self._core.is_ready or self._core.silence.is_after_long_idle:
            self._wakeup.set()
        self._wake_callers()

    async def _await_reply(self, call: Call) -> Any:
        try:
            if call.done:
                await anyio.lowlevel.checkpoint()
            else:
                self._awaited_calls.add(call)
                if call.deadline_ms is not None and call.deadline_ms < self._next_wakeup_ms:
                    self._wakeup.set()
                await call.waiter.wait()
        except BaseException:  # asyncio may cancel when the answer is here already
            self._core.abandon(call)
            self._flush()
            raise
        finally:
            self._awaited_calls.discard(call)
        if call.error is not None:
            raise call.error
        return call.reply

    def _wake_callers(self) -> None:
        finished = self._core.finished
        if finished:
            for call in finished:
                if call.waiter is not None:
                    call.waiter.set()
            finished.clear()

    # ---- the keeper --------------------------------------------------------------------------------

    async def supervise(self, *, task_status: anyio.abc.TaskStatus[None]) -> None:
        """Serve the core until ``close``, whatever is cancelled meanwhile: who is
        cancelled may still have to say good-bye."""
        self._closed = anyio.Event()
        self._owner_thread = threading.get_ident()
        try:
            await self._supervise(task_status)
        finally:
            self.close()  # an event loop ends, and nobody said so

    async def _supervise(self, task_status: anyio.abc.TaskStatus[None]) -> None:
        with anyio.CancelScope(shield=True):
            async with anyio.create_task_group() as self._tasks:
                self._wakeup = anyio.Event()
                self._is_started = True
                task_status.started()
                while not self._is_closed:
                    self._wakeup = anyio.Event()
                    first_ms = self._expire_calls()
                    step = self._core.step()
                    self._flush()
                    self._wake_callers()
                    match step:
                        case Connect(address, within_ms):
                            self._drop_connection()
                            self._tasks.start_soon(self._connect, address, within_ms)
                        case Close():
                            self._drop_connection()
                        case Wait(until_ms):
                            # Calls come without waking the keeper, so it looks now and then whether one waits for long.
                            first_ms = min(first_ms, self._clock.monotonic_ms() + self._core.silence.ping_after_ms)
                            await self._wait(first_ms if until_ms is None else min(first_ms, until_ms))

    def _expire_calls(self) -> float:
        """End the calls whose deadline is over; when the first of the others is over."""
        first_ms = math.inf
        now_ms = self._clock.monotonic_ms()
        for call in self._awaited_calls:
            if call.done or call.deadline_ms is None:
                continue
            if call.deadline_ms <= now_ms:
                self._core.give_up(call)
                call.waiter.set()
            else:
                first_ms = min(first_ms, call.deadline_ms)
        return first_ms

    async def _wait(self, until_ms: float) -> None:
        self._next_wakeup_ms = until_ms
        if until_ms == math.inf:
            await self._wakeup.wait()
        else:
            with anyio.move_on_after(max(0, until_ms - self._clock.monotonic_ms()) / 1000):
                await self._wakeup.wait()
        self._next_wakeup_ms = -math.inf  # it is awake: it will look

    async def _connect(self, address: Address, within_ms: int) -> None:
        try:
            with anyio.fail_after(within_ms / 1000):
                way = await self._connector(address)
        except TimeoutError:
            self._core.on_connect_failed(f"the connection attempt timed out after {within_ms} ms")
        except OSError as error:
            self._core.on_connect_failed(describe_error(error))
        except TqError as error:
            self._core.on_rejected(error)
        else:
            self._stream.open(way)
            self._tasks.start_soon(self._run_connection, way.socket)
            self._flush()
        self._wake_callers()
        self._wakeup.set()

    def _drop_connection(self) -> None:
        """The present connection's task ends, and closes its socket."""
        self._stream.drop()
        if self._connection_tasks is not None:
            self._connection_tasks.cancel_scope.cancel()
            self._connection_tasks = None

    # ---- a connection ------------------------------------------------------------------------------

    async def _run_connection(self, sock: socket.socket) -> None:
        try:
            async with anyio.create_task_group() as link:
                if self._stream.socket is sock:
                    self._connection_tasks = link
                    self._flush()
                    await self._read_loop(sock)
        finally:
            sock.close()

    async def _read_loop(self, sock: socket.socket) -> None:
        """Until the connection is over."""
        while True:
            await anyio.wait_readable(sock)
            try:
                data = sock.recv(READ_BYTES)
            except BlockingIOError:
                continue
            except OSError as error:
                data, why = b"", describe_error(error)
            else:
                why = "the broker closed the connection"
            if self._stream.socket is not sock:
                return
            if data:
                self._core.on_data(data)
            else:
                self._core.on_connection_lost(why)
            self._flush()
            is_burst = len(self._core.finished) >= COALESCE_CALLERS_MIN
            self._wake_callers()
            if not self._core.is_steady:
                self._wakeup.set()
            if not data:
                return
            if is_burst:
                await self._coalesce_writes()

    async def _coalesce_writes(self) -> None:
        """Let the callers that were woken ask again, then write for all of them."""
        self._is_coalescing = True
        try:
            for _ in range(2):  # trio may let us run before the others
                await anyio.lowlevel.checkpoint()
        finally:
            self._is_coalescing = False
        self._flush()

    async def _write_backlog(self, sock: socket.socket) -> None:
        """What the socket did not take at once."""
        while self._stream.socket is sock and self._stream.unsent:
            await anyio.wait_writable(sock)
            if not self._stream.flush():
                self._wakeup.set()
        if self._blocked_socket is sock:
            self._blocked_socket = None

    def _flush(self) -> None:
        wire = self._stream
        if not wire.flush():
            self._wakeup.set()
        elif (
            wire.unsent
            and wire.socket is not None
            and self._connection_tasks is not None
            and self._blocked_socket is not wire.socket
        ):
            self._blocked_socket = wire.socket
            self._connection_tasks.start_soon(self._write_backlog, wire.socket)

    # ---- the end -----------------------------------------------------------------------------------

    def close(self) -> None:
        """End the calls under way, the connection and the keeper. Safe to call twice."""
        if self._is_closed:
            return
        self._check_owner_thread()
        self._is_closed = True
        self._core.close()
        self._wake_callers()
        if self._is_started:
            self._closed.set()
            self._drop_connection()
            self._tasks.cancel_scope.cancel()
