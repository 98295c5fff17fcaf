"""Connections of strangers, beside which a client with a key works: a process of
its own that opens them at an even pace.

A connection is held until the broker closes it, so of those that come there are soon as many as the broker bears. They
cost their sender next to nothing, as an attacker would have it; only who guesses keys has to shake hands.
"""

from __future__ import annotations

import argparse
import resource
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from tq.auth import api_keys
from tq.protocol import messages as m
from tq.protocol.connection import ClientConnection
from tq.system import RealRandom

READY: Final = "ready"
RECEIVE_BYTES: Final = 4_096
GARBAGE_BYTES: Final = 512


class PreauthLoad:
    """
    Args:
        address: of a broker on this machine that speaks TLS.
    """

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._address = (host, int(port))
        self._random = RealRandom()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False
        self._context.verify_mode = ssl.CERT_NONE
        self._client_hello = self._begin_handshake()

    def _begin_handshake(self) -> bytes:
        """One for all: to make another costs as much as to answer it."""
        said = ssl.MemoryBIO()
        try:
            self._context.wrap_bio(ssl.MemoryBIO(), said).do_handshake()
        except ssl.SSLWantReadError:
            pass
        return said.read()

    async def run(self, kind: str, count: int, seconds: float) -> None:
        """``count`` of them, spread over ``seconds``; those that are left then are closed, or do
        not come where this machine is too slow."""
        visit = KINDS[kind]
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(count):
                await trio.sleep_until(begun + seconds * number / count)
                if trio.current_time() > begun + seconds:
                    break
                nursery.start_soon(self._connect, visit)
            await trio.sleep_until(begun + seconds)
            nursery.cancel_scope.cancel()

    async def _connect(self, visit: Callable[[PreauthLoad, trio.SocketStream], Awaitable[None]]) -> None:
        try:
            with trio.socket.socket() as sock:
                await sock.connect(self._address)
                await visit(self, trio.SocketStream(sock))
        except (OSError, ssl.SSLError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # it was thrown out, which is what it came for

    async def stay_silent(self, stream: trio.SocketStream) -> None:
        await _read_until_closed(stream)

    async def stall_handshake(self, stream: trio.SocketStream) -> None:
        await stream.send_all(self._client_hello)
        await _read_until_closed(stream)

    async def send_garbage(self, stream: trio.SocketStream) -> None:
        await stream.send_all(self._random.bytes(GARBAGE_BYTES))
        await _read_until_closed(stream)

    async def guess_key(self, stream: trio.SocketStream) -> None:
        inside = trio.SSLStream(stream, self._context, https_compatible=True)
        hello = m.Hello(
            1, m.PROTOCOL_VERSION, m.PROTOCOL_VERSION, "guest", auth=["key", api_keys.new(self._random).text]
        )
        await inside.send_all(ClientConnection().send(hello))
        await _read_until_closed(inside)


async def _read_until_closed(stream: trio.abc.Stream) -> None:
    """Until the end."""
    while await stream.receive_some(RECEIVE_BYTES):
        pass


KINDS: Final = {
    "silent": PreauthLoad.stay_silent,
    "half a handshake": PreauthLoad.stall_handshake,
    "garbage": PreauthLoad.send_garbage,
    "guessed keys": PreauthLoad.guess_key,
}


def raise_descriptor_limit() -> None:
    """Each connection needs one."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with suppress(OSError, ValueError):  # some systems allow less than they say
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tq.bench.preauth_load")
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("--address", required=True)
    parser.add_argument("--count", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    options = parser.parse_args()
    raise_descriptor_limit()
    strangers = PreauthLoad(options.address)
    print(READY, flush=True)
    trio.run(strangers.run, options.kind, options.count, options.seconds)


if __name__ == "__main__":
    main()
