"""A trivial TCP listener that is the baseline for the connection flood benchmark.

It admits unauthenticated connections at the same rate as a broker and closes the rest, so that the flood generator does
the same work in both cases. It closes a connection after one read. A silent connection stays open until the connection
limit evicts it.
"""

import selectors
import socket
import threading
import time
from typing import Final, Self

from tests.tools.bench.preauth_load import raise_descriptor_limit
from tq import limits

POLL_S: Final = 0.05
RECEIVE_BYTES: Final = 4_096


class NullListener:
    """A context manager that serves on a free loopback port in a background thread."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=limits.BACKLOG)
        self._listener.setblocking(False)
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="decoy", daemon=True)

    def __enter__(self) -> Self:
        raise_descriptor_limit()
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._stopped.set()
        self._thread.join()
        self._listener.close()

    def _serve(self) -> None:
        """Accept connections without processing them, and close each one once it sends data.

        This applies the broker's handshake limits, so that a load generator behaves as it would against a broker. A
        token bucket limits the rate of new connections. When too many are open, the oldest is closed.
        """
        open_sockets: dict[socket.socket, None] = {}  # An ordered set, oldest first.
        tokens, refilled_s = float(limits.HANDSHAKES_MAX), time.monotonic()
        with selectors.DefaultSelector() as selector:

            def close(sock: socket.socket) -> None:
                selector.unregister(sock)
                del open_sockets[sock]
                sock.close()

            while not self._stopped.wait(POLL_S):
                for key, _events in selector.select(0):
                    assert isinstance(key.fileobj, socket.socket)
                    _read(key.fileobj)
                    close(key.fileobj)
                now_s = time.monotonic()
                tokens = min(limits.HANDSHAKES_MAX, tokens + (now_s - refilled_s) * limits.HANDSHAKES_PER_S)
                refilled_s = now_s
                while sock := self._accept():
                    if tokens < 1:
                        sock.close()
                        continue
                    tokens -= 1
                    if len(open_sockets) == limits.HANDSHAKES_MAX:
                        close(next(iter(open_sockets)))
                    open_sockets[sock] = None
                    selector.register(sock, selectors.EVENT_READ)
            for sock in list(open_sockets):
                close(sock)

    def _accept(self) -> socket.socket | None:
        try:
            sock = self._listener.accept()[0]
        except BlockingIOError:
            return None
        sock.setblocking(False)
        return sock


def _read(sock: socket.socket) -> None:
    try:
        sock.recv(RECEIVE_BYTES)
    except OSError:
        pass  # The peer has already disconnected.
