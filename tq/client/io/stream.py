"""The socket of the present connection, which never blocks, and the bytes it did
not take yet. Both shells write by it."""

from __future__ import annotations

import socket

from tq import limits
from tq.client.core import Call, ClientCore
from tq.net.connect import ConnectedSocket, describe_error

READ_BYTES = limits.SOCKET_READ_BYTES


class SocketStream:
    def __init__(self, core: ClientCore) -> None:
        self.socket: socket.socket | None = None
        self.unsent: bytes | memoryview = b""
        self._core = core

    def open(self, way: ConnectedSocket) -> None:
        """It is connected; the core says HELLO."""
        self.socket = way.socket
        self._core.on_connected(way.auth)

    @property
    def is_plaintext(self) -> bool:
        """Its bytes are those of the socket's descriptor."""
        return self.socket.__class__ is socket.socket

    def drop(self) -> socket.socket | None:
        """Have no socket any more; the caller closes it."""
        sock, self.socket = self.socket, None
        self.unsent = b""
        return sock

    def resume_write(self, call: Call, written: int) -> None:
        """With a request whose first bytes were written to this socket by its caller."""
        self._core.write(call)
        frame = self._core.take_output()
        self.unsent = memoryview(frame)[written:] if written < len(frame) else b""

    def abandon(self) -> None:
        """End the connection, and leave its descriptor open: somebody may still be
        about to write there, by its number."""
        sock = self.drop()
        if sock is not None:
            try:
                sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # it is over already
            sock.detach()

    def flush(self) -> bool:
        """Hand the socket what it takes now; keep the rest, in order. False: the connection is lost."""
        sock = self.socket
        if sock is None:
            return True
        if self._core.has_output:
            data = self._core.take_output()
            self.unsent = b"".join((self.unsent, data)) if self.unsent else data
        if not self.unsent:
            return True
        try:
            sent = sock.send(self.unsent)
        except BlockingIOError:
            return True
        except OSError as error:
            self.unsent = b""
            self._core.on_connection_lost(describe_error(error))
            return False
        self.unsent = memoryview(self.unsent)[sent:] if sent < len(self.unsent) else b""
        return True
