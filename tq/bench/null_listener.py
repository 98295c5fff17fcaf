"""A listener that is no broker: what connections cost the machine that holds them
and those that make them, whoever listens.

It lets in as many strangers as a broker does, for their senders shall have the same to do, and closes the others. Of
each it reads once and closes; one that says nothing stays until there are too many.
"""

from __future__ import annotations

import selectors
import socket
import threading
import time
from typing import Final, Self

from tq import limits
from tq.bench.preauth_load import raise_descriptor_limit

POLL_S: Final = 0.05
RECEIVE_BYTES: Final = 4_096


class NullListener:
    """Leave its ``with`` block to end it."""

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
        held: dict[socket.socket, None] = {}  # the oldest first
        room, seen_s = float(limits.HANDSHAKES_MAX), time.monotonic()
        with selectors.DefaultSelector() as selector:

            def close(sock: socket.socket) -> None:
                selector.unregister(sock)
                del held[sock]
                sock.close()

            while not self._stopped.wait(POLL_S):
                for key, _events in selector.select(0):
                    assert isinstance(key.fileobj, socket.socket)
                    _read(key.fileobj)
                    close(key.fileobj)
                now_s = time.monotonic()
                room = min(limits.HANDSHAKES_MAX, room + (now_s - seen_s) * limits.HANDSHAKES_PER_S)
                seen_s = now_s
                while sock := self._accept():
                    if room < 1:
                        sock.close()
                        continue
                    room -= 1
                    if len(held) == limits.HANDSHAKES_MAX:
                        close(next(iter(held)))
                    held[sock] = None
                    selector.register(sock, selectors.EVENT_READ)
            for sock in list(held):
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
        pass  # its sender is gone
