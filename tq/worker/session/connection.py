"""A socket of the worker that speaks the protocol: opened with HELLO, written at once, read in batches.

What the kernel does not take at once waits for ``drain_output``; a claim and its outcomes leave in one system call.
"""

from __future__ import annotations

from typing import Final

import trio

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, TqError
from tq.net.connect import ConnectedSocket, EventLoop, connect_steps, describe_error, run_async
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import Address, format_address
from tq.protocol.connection import ClientConnection, State
from tq.protocol.peer import (
    CONNECT_TIMEOUT_MS,
    HELLO_REPLY_TIMEOUT_MS,
    NODES,
    ConnectionLost,
    build_hello,
    expect_hello_reply,
    receive_messages,
)
from tq.worker.process_state import forks
from tq.worker.session.dns import CachingResolver, resolve_numeric

HANDSHAKE_TIMEOUT_S: Final = HELLO_REPLY_TIMEOUT_MS / 1000
TRIO: Final = EventLoop(trio.open_nursery, trio.move_on_after, trio.lowlevel.wait_readable, trio.lowlevel.wait_writable)


class Connection:
    """Open one with ``dial``. The owner closes it."""

    def __init__(self, way: ConnectedSocket, address: Address) -> None:
        self.address = format_address(address)
        self._socket = way.socket
        self._auth = way.auth
        forks.close_on_fork(way.socket)
        self._protocol = ClientConnection()
        self._early_messages: list[m.Message] = []  # came with the answer to HELLO
        self._output = bytearray()
        self._has_output = trio.Event()

    async def handshake(self, name: str) -> m.HelloReply:
        """Say HELLO. Raises Lost, or the broker's refusal."""
        self.send([build_hello(name, self._auth, [NODES])])
        with trio.move_on_after(HANDSHAKE_TIMEOUT_S):
            answer, *self._early_messages = await self.read()
            return expect_hello_reply(answer)
        raise ConnectionLost(f"the broker did not respond to the handshake within {HANDSHAKE_TIMEOUT_S:g} s")

    def send(self, messages: list[m.Message]) -> list[tuple[m.Message, TqError]]:
        """Write now what the kernel takes. A connection that is over takes nothing, and ``read`` says so.

        Returns those that cannot be put into a frame, and why: the others are sent.
        """
        unfit: list[tuple[m.Message, TqError]] = []
        if self._protocol.state is State.LEAVING:
            return unfit  # GOAWAY came in the same batch that led here; the core sends them again elsewhere
        frames = []
        for message in messages:
            try:
                frames.append(self._protocol.send(message))
            except PayloadTooLarge as error:
                unfit.append((message, error))
            except (TypeError, ValueError, OverflowError) as error:
                unfit.append((message, InvalidRequest(f"cannot encode the request: {error}")))
        self._write(b"".join(frames))
        return unfit

    def _write(self, data: bytes) -> None:
        if self._output:
            self._output += data
            return
        try:
            sent = self._socket.send(data)
        except BlockingIOError:
            sent = 0
        except OSError:
            return
        if sent < len(data):
            self._output += memoryview(data)[sent:]
            self._has_output.set()

    async def read(self) -> list[m.Message]:
        """At least one message. Raises Lost."""
        messages, self._early_messages = self._early_messages, []
        while not messages:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                data = self._socket.recv(limits.SOCKET_READ_BYTES)
            except BlockingIOError:
                continue
            except OSError as error:
                raise ConnectionLost(error.strerror or str(error)) from error
            try:
                for message in receive_messages(self._protocol, data):
                    messages.append(message)
            except ConnectionLost as lost:
                if lost.error is not None or not messages:
                    raise  # else the next read finds the end again
        return messages

    async def drain_output(self) -> None:
        """Write what waits, for ever. Raises Lost."""
        while True:
            await self._has_output.wait()
            await trio.lowlevel.wait_writable(self._socket)
            try:
                sent = self._socket.send(self._output)
            except BlockingIOError:
                continue
            except OSError as error:
                raise ConnectionLost(error.strerror or str(error)) from error
            del self._output[:sent]
            if not self._output:
                self._has_output = trio.Event()

    def close(self) -> None:
        self._socket.close()


async def connect(
    address: Address, access: ConnectionOptions, names: CachingResolver, within_ms: int = CONNECT_TIMEOUT_MS
) -> Connection:
    """Raises Lost; ConfigError: not before somebody changes something."""
    with trio.move_on_after(within_ms / 1000):
        try:
            found = resolve_numeric(address) or await trio.to_thread.run_sync(
                names.resolve, address, within_ms / 1000, abandon_on_cancel=True
            )
            way = await run_async(connect_steps(access, address, found), TRIO)
        except OSError as error:
            raise ConnectionLost(describe_error(error)) from error
        except RuntimeError as error:  # the system gives us no more threads
            raise ConnectionLost(str(error)) from error
        return Connection(way, address)
    raise ConnectionLost(f"could not connect within {within_ms} ms")
