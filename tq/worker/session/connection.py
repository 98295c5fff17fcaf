"""A socket of the worker that speaks the protocol: opened with HELLO, written at once, read in batches.

What the kernel does not take at once waits for ``drain_output``; a claim and its outcomes leave in one system call.
"""

from __future__ import annotations

from typing import Final

import trio

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, TqError
from tq.net.connect import EventLoop, Way, dialing, reason, wait_for
from tq.net.options import Access
from tq.protocol import messages as m
from tq.protocol.addresses import Address, show
from tq.protocol.connection import ClientConnection, State
from tq.protocol.peer import CONNECT_MS, HELLO_MS, NODES, Lost, greeted, heard, hello
from tq.worker.process_state import forks
from tq.worker.session.dns import Names, numeric_places

HELLO_S: Final = HELLO_MS / 1000
TRIO: Final = EventLoop(trio.open_nursery, trio.move_on_after, trio.lowlevel.wait_readable, trio.lowlevel.wait_writable)


class Connection:
    """Open one with ``dial``. The owner closes it."""

    def __init__(self, way: Way, address: Address) -> None:
        self.address = show(address)
        self._socket = way.socket
        self._auth = way.auth
        forks.private(way.socket)
        self._protocol = ClientConnection()
        self._early: list[m.Message] = []  # came with the answer to HELLO
        self._out = bytearray()
        self._has_output = trio.Event()

    async def greet(self, name: str) -> m.HelloReply:
        """Say HELLO. Raises Lost, or the broker's refusal."""
        self.send([hello(name, self._auth, [NODES])])
        with trio.move_on_after(HELLO_S):
            answer, *self._early = await self.read()
            return greeted(answer)
        raise Lost(f"the broker did not respond to the handshake within {HELLO_S:g} s")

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
        if self._out:
            self._out += data
            return
        try:
            sent = self._socket.send(data)
        except BlockingIOError:
            sent = 0
        except OSError:
            return
        if sent < len(data):
            self._out += memoryview(data)[sent:]
            self._has_output.set()

    async def read(self) -> list[m.Message]:
        """At least one message. Raises Lost."""
        messages, self._early = self._early, []
        while not messages:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                data = self._socket.recv(limits.SOCKET_READ_BYTES)
            except BlockingIOError:
                continue
            except OSError as error:
                raise Lost(error.strerror or str(error)) from error
            try:
                for message in heard(self._protocol, data):
                    messages.append(message)
            except Lost as lost:
                if lost.error is not None or not messages:
                    raise  # else the next read finds the end again
        return messages

    async def drain_output(self) -> None:
        """Write what waits, for ever. Raises Lost."""
        while True:
            await self._has_output.wait()
            await trio.lowlevel.wait_writable(self._socket)
            try:
                sent = self._socket.send(self._out)
            except BlockingIOError:
                continue
            except OSError as error:
                raise Lost(error.strerror or str(error)) from error
            del self._out[:sent]
            if not self._out:
                self._has_output = trio.Event()

    def close(self) -> None:
        self._socket.close()


async def dial(address: Address, access: Access, names: Names, within_ms: int = CONNECT_MS) -> Connection:
    """Raises Lost; ConfigError: not before somebody changes something."""
    with trio.move_on_after(within_ms / 1000):
        try:
            found = numeric_places(address) or await trio.to_thread.run_sync(
                names.find, address, within_ms / 1000, abandon_on_cancel=True
            )
            way = await wait_for(dialing(access, address, found), TRIO)
        except OSError as error:
            raise Lost(reason(error)) from error
        except RuntimeError as error:  # the system gives us no more threads
            raise Lost(str(error)) from error
        return Connection(way, address)
    raise Lost(f"could not connect within {within_ms} ms")
