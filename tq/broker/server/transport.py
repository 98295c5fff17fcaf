"""A client's socket, with or without TLS, as a non-blocking ``ByteSink``."""

import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from tq.broker.server.turn_limiter import TurnLimiter
from tq.raft.transport.tls_socket import TlsSocket
from tq.util.read_buffer import read_bytes

TLS_HANDSHAKE_BYTE: Final = b"\x16"
"""The first byte of every TLS connection. No plaintext tq connection starts with it."""


class SocketTransport:
    """Reads from and writes to an accepted socket, through TLS if the client starts a handshake.

    Args:
        sock: An accepted, non-blocking socket.
        is_plaintext: Whether the client is known to use plaintext. Otherwise, nothing can be sent before ``negotiate``.

    Attributes:
        is_secure: Whether the connection uses TLS.
    """

    def __init__(self, sock: socket.socket, *, is_plaintext: bool = True) -> None:
        """Wrap an accepted socket. ``negotiate`` replaces the three I/O functions if the client starts TLS."""
        self.socket = sock
        self.is_secure = False
        self.send: Callable[[bytes | memoryview], int] = sock.send if is_plaintext else _reject_early_send
        self.recv: Callable[[int], bytes] = partial(read_bytes, sock.recv_into)
        self.shutdown_write: Callable[[], None] = partial(sock.shutdown, socket.SHUT_WR)
        """Closes the sending direction. Raises OSError if the client has disconnected."""

    async def negotiate(self, context: ssl.SSLContext | None, size: int, limiter: TurnLimiter | None = None) -> bytes:
        """Detect TLS from the first byte, which must have arrived, and run the handshake if necessary.

        Args:
            context: The TLS context, or None if this listener accepts only plaintext.
            size: The maximum number of plaintext bytes to read.
            limiter: Limits the handshake steps per turn of the event loop.

        Returns:
            The client's first application data, which is empty if none has arrived yet.

        Raises:
            ssl.SSLError: The handshake failed, and the client was sent an alert.
            OSError: The client has disconnected.
        """
        # Without a TLS context, the connection is always plaintext. Peeking is then skipped, and the constant is only a
        # non-empty placeholder.
        first_byte = TLS_HANDSHAKE_BYTE if context is None else self.socket.recv(1, socket.MSG_PEEK)
        if not first_byte:
            raise ConnectionAbortedError("the client disconnected before sending any data")
        if context is None or first_byte != TLS_HANDSHAKE_BYTE:
            self.send = self.socket.send
            return self.recv(size)
        tls = TlsSocket(self.socket, context)
        early_data = await tls.handshake(
            None if limiter is None else lambda is_first: limiter.wait(is_new_client=is_first)
        )
        self.is_secure = True
        self.send, self.recv, self.shutdown_write = tls.send, tls.recv, tls.shutdown
        return early_data

    def close(self) -> None:
        self.socket.close()

    # ---- async I/O -------------------------------------------------------------------------------------

    async def receive(
        self, size: int, limiter: TurnLimiter | None = None, on_partial_record: Callable[[], None] | None = None
    ) -> bytes:
        """Wait for data and return up to ``size`` bytes, or no bytes at the end of the stream. Raises OSError.

        ``limiter`` limits the reads per turn of the event loop. ``on_partial_record`` is called when only part of a TLS
        record has arrived.
        """
        while True:
            await trio.lowlevel.wait_readable(self.socket)
            if limiter is not None and not limiter.try_proceed():
                await limiter.wait()
            try:
                return self.recv(size)
            except BlockingIOError:
                if on_partial_record is not None:
                    on_partial_record()

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of ``data``, waiting whenever the socket is full. Raises OSError."""
        while data:
            try:
                data = data[self.send(data) :]
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self.socket)


def _reject_early_send(_data: bytes | memoryview) -> int:
    """Replace ``send`` until ``negotiate`` has run, so that nothing is sent unencrypted to a TLS client."""
    raise ConnectionAbortedError("cannot send before the TLS handshake has finished")
