"""A loopback relay that limits the bandwidth of each connection, in both directions."""

import socket
import threading
import time
from contextlib import suppress
from typing import Self

CHUNK_S = 0.02


class SlowLink:
    """Relays the connections to ``address`` to a target. Its sockets buffer megabytes, as those of a real proxy do.

    Attributes:
        sent_bytes: The total that has been relayed to the target.
        received_bytes: The total that has been relayed from the target.
    """

    def __init__(self, target: str, mbit_per_s: float) -> None:
        self.sent_bytes = self.received_bytes = 0
        host, port = target.split(":")
        self._target = host, int(port)
        self._bytes_per_s = mbit_per_s * 1e6 / 8
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._closed = threading.Event()
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._relay, args=(self._listener.accept()[0],), daemon=True).start()

    def _relay(self, near: socket.socket) -> None:
        with near, suppress(OSError), socket.create_connection(self._target) as far:
            upload = threading.Thread(target=self._pump, args=(near, far, True), daemon=True)
            upload.start()
            self._pump(far, near, False)
            upload.join()

    def _pump(self, source: socket.socket, sink: socket.socket, is_upload: bool) -> None:
        with suppress(OSError):
            due_s = 0.0
            while not self._closed.is_set() and (data := source.recv(int(self._bytes_per_s * CHUNK_S))):
                sink.sendall(data)
                if is_upload:
                    self.sent_bytes += len(data)
                else:
                    self.received_bytes += len(data)
                due_s = max(due_s, time.monotonic() - CHUNK_S) + len(data) / self._bytes_per_s
                self._closed.wait(due_s - time.monotonic())
        for each in (source, sink):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._closed.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
