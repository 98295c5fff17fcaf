"""The bytes of one client: as its socket has them, or over TLS. In both cases a ``Way``
of ``connection.py`` that never blocks."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from tq.raft.transport.tls_socket import TlsSocket

TLS_HANDSHAKE_BYTE: Final = b"\x16"
"""How each connection over TLS begins, and none of ours."""


class SocketTransport:
    """
    Args:
        sock: accepted, non-blocking.
        is_open: the client expects plain text. Else nothing can be said to it before ``begin``.

    Attributes:
        is_secure: over TLS.
    """

    def __init__(self, sock: socket.socket, *, is_plaintext: bool = True) -> None:
        self.socket = sock
        self.is_secure = False
        self.send: Callable[[bytes | memoryview], int] = sock.send if is_plaintext else _reject_early_send
        self.recv: Callable[[int], bytes] = sock.recv
        self.shutdown_write: Callable[[], None] = partial(sock.shutdown, socket.SHUT_WR)
        """Nothing more is sent. Raises OSError."""

    async def negotiate(
        self, context: ssl.SSLContext | None, size: int, spend: Callable[[float], object] = lambda _seconds: None
    ) -> bytes:
        """What the client says first, which has arrived: at most ``size`` of its text, or what came with the end of
        a handshake of TLS. Empty: wait for more.

        context: None: there is no TLS here. spend: see ``TlsSocket.shake_hands``.

        Raises:
            ssl.SSLError: the handshake failed, and the client was told so.
            OSError: the client is gone.
        """
        first = TLS_HANDSHAKE_BYTE if context is None else self.socket.recv(1, socket.MSG_PEEK)
        if not first:
            raise ConnectionAbortedError("the client disconnected before sending any data")
        if context is None or first != TLS_HANDSHAKE_BYTE:
            self.send = self.socket.send
            return self.socket.recv(size)
        tls = TlsSocket(self.socket, context)
        early = await tls.handshake(spend)
        self.is_secure = True
        self.send, self.recv, self.shutdown_write = tls.send, tls.recv, tls.shutdown
        return early

    def close(self) -> None:
        self.socket.close()

    # ---- for who waits ---------------------------------------------------------------------------------

    async def receive(self, size: int) -> bytes:
        """What comes next; empty at the end. Raises OSError."""
        while True:
            await trio.lowlevel.wait_readable(self.socket)
            try:
                return self.recv(size)
            except BlockingIOError:
                continue  # a part of a record of TLS

    async def send_all(self, data: bytes | memoryview) -> None:
        """Raises OSError."""
        while data:
            try:
                data = data[self.send(data) :]
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self.socket)


def _reject_early_send(_data: bytes | memoryview) -> int:
    raise ConnectionAbortedError("cannot send before the TLS handshake has finished")
