"""A process that floods the benchmark's broker with unauthenticated connections at a steady rate.

Each connection stays open until the broker closes it, so the broker's connection limit is soon reached. Like a real
flood, the connections cost the sender almost nothing. Only key guessing needs a full TLS handshake.
"""

import argparse
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from tq import portability
from tq.auth import api_keys
from tq.protocol import messages as m
from tq.protocol.connection import ClientConnection
from tq.system import RealRandom

READY: Final = "ready"
RECEIVE_BYTES: Final = 4_096
GARBAGE_BYTES: Final = 512


class PreauthLoad:
    """Opens unauthenticated connections to ``address``, a TLS broker on this machine."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._address = (host, int(port))
        self._random = RealRandom()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False
        self._context.verify_mode = ssl.CERT_NONE
        self._client_hello = self._begin_handshake()

    def _begin_handshake(self) -> bytes:
        """Return a TLS ClientHello.

        All connections reuse it, because creating one costs as much as responding to it.
        """
        outgoing = ssl.MemoryBIO()
        try:
            self._context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
        except ssl.SSLWantReadError:
            pass
        return outgoing.read()

    async def run(self, kind: str, count: int, seconds: float) -> None:
        """Open ``count`` connections evenly over ``seconds``, and then close them all. A slow machine opens fewer."""
        behaviour = KINDS[kind]
        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(count):
                await trio.sleep_until(started + seconds * number / count)
                if trio.current_time() > started + seconds:
                    break
                nursery.start_soon(self._connect, behaviour)
            await trio.sleep_until(started + seconds)
            nursery.cancel_scope.cancel()

    async def _connect(self, behaviour: Callable[[PreauthLoad, trio.SocketStream], Awaitable[None]]) -> None:
        try:
            with trio.socket.socket() as sock:
                await sock.connect(self._address)
                await behaviour(self, trio.SocketStream(sock))
        except OSError, ssl.SSLError, trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # The broker is expected to drop these connections.

    async def stay_silent(self, stream: trio.SocketStream) -> None:
        await _read_until_closed(stream)

    async def stall_handshake(self, stream: trio.SocketStream) -> None:
        """Send only the first message of a TLS handshake, and wait for the broker to close the connection."""
        await stream.send_all(self._client_hello)
        await _read_until_closed(stream)

    async def send_garbage(self, stream: trio.SocketStream) -> None:
        await stream.send_all(self._random.bytes(GARBAGE_BYTES))
        await _read_until_closed(stream)

    async def guess_key(self, stream: trio.SocketStream) -> None:
        """Complete the TLS handshake, present a random API key, and wait for the broker to close the connection."""
        tls_stream = trio.SSLStream(stream, self._context, https_compatible=True)
        hello = m.Hello(
            1, m.PROTOCOL_VERSION, m.PROTOCOL_VERSION, "guest", auth=["key", api_keys.new(self._random).text]
        )
        await tls_stream.send_all(ClientConnection().send(hello))
        await _read_until_closed(tls_stream)


async def _read_until_closed(stream: trio.abc.Stream) -> None:
    while await stream.receive_some(RECEIVE_BYTES):
        pass


KINDS: Final = {
    "silent": PreauthLoad.stay_silent,
    "half a handshake": PreauthLoad.stall_handshake,
    "garbage": PreauthLoad.send_garbage,
    "guessed keys": PreauthLoad.guess_key,
}


def raise_descriptor_limit() -> None:
    """Raise the open file limit as far as possible, because each connection needs a descriptor."""
    with suppress(OSError):  # The load is then limited to fewer connections.
        portability.raise_open_file_limit()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.bench.preauth_load")
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("--address", required=True)
    parser.add_argument("--count", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    options = parser.parse_args()
    raise_descriptor_limit()
    load = PreauthLoad(options.address)
    # Tell the benchmark, which reads this process's output, that the load is starting.
    print(READY, flush=True)
    trio.run(load.run, options.kind, options.count, options.seconds)


if __name__ == "__main__":
    main()
