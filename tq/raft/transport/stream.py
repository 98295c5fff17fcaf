"""The bytes of one connection between nodes, plain or over TLS.

``send_now`` hands the kernel what it takes at once, from wherever the loop is: an entry shall be
on its way to the others before this node syncs its own copy, and no task switch stands between.
What is left is for a task to ``send_all``.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from ssl import SSLContext, SSLEOFError, SSLError, SSLZeroReturnError
from typing import Protocol

import trio

from tq import limits
from tq.model.enums import strip_errno
from tq.raft.transport.tls_socket import TlsSocket

Address = tuple[str, int]


class PeerStream(Protocol):
    """Errors of all: trio.BrokenResourceError, trio.ClosedResourceError, OSError, and over TLS SSLError."""

    def send_now(self, data: bytes) -> int:
        """How many bytes the kernel took. Not while ``send_all`` is under way."""
        ...

    async def send_all(self, data: bytes) -> None:
        """One at a time."""
        ...

    async def receive_some(self) -> bytes:
        """What is there; empty at the end. Nothing is lost when it is cancelled."""
        ...

    async def aclose(self) -> None: ...

    @property
    def host(self) -> str:
        """The address of the other end. Raises OSError."""
        ...


class SocketStream:
    """
    Args:
        sock: connected and non-blocking; closed by ``aclose``.
        tls: over it, after its handshake.
        early: what came with the end of that.
    """

    def __init__(self, sock: socket.socket, tls: TlsSocket | None = None, early: bytes = b"") -> None:
        self._socket = sock
        self._channel = tls or sock
        self._early_data = early
        self._is_sending = False

    def send_now(self, data: bytes) -> int:
        try:
            return self._channel.send(data)
        except (BlockingIOError, InterruptedError):
            return 0

    async def send_all(self, data: bytes) -> None:
        if self._is_sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        self._is_sending = True
        try:
            while data:
                data = data[self.send_now(data) :]
                if data:
                    await trio.lowlevel.wait_writable(self._socket)
        finally:
            self._is_sending = False

    async def receive_some(self) -> bytes:
        if self._early_data:
            early, self._early_data = self._early_data, b""
            return early
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                return self._channel.recv(limits.SOCKET_READ_BYTES)
            except (BlockingIOError, InterruptedError):
                continue

    async def aclose(self) -> None:
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    @property
    def host(self) -> str:
        host: str = self._socket.getpeername()[0]
        return host


async def connect(address: Address, tls: SSLContext | None) -> PeerStream:
    """To whichever of the name's addresses answers first; they are tried a moment apart
    (RFC 8305). Raises OSError, SSLError."""
    host, port = address
    try:
        stream = await trio.open_tcp_stream(host, port)
    except OSError as error:
        causes = error.__cause__.exceptions if isinstance(error.__cause__, BaseExceptionGroup) else [error.__cause__]
        # That nobody listens there is only known if all of them say so.
        raise (
            next((one for one in causes if not isinstance(one, ConnectionRefusedError)), causes[0]) or error
        ) from error
    return await open_stream(socket.socket(fileno=stream.socket.detach()), tls, host)


async def open_stream(
    sock: socket.socket,
    tls: SSLContext | None,
    host: str | None = None,
    spend: Callable[[float], object] = lambda _seconds: None,
) -> PeerStream:
    """Of a socket that a listener gave, or that was dialed to a host. Raises OSError, SSLError; then it is closed.

    spend: see ``TlsSocket.shake_hands``.

    Its buffers have megabytes in the kernel: a large entry shall not wait for this process to be scheduled.
    """
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, limits.PEER_SOCKET_BYTES)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, limits.PEER_SOCKET_BYTES)
        if tls is None:
            return SocketStream(sock)
        secure = TlsSocket(sock, tls, host)
        try:
            return SocketStream(sock, secure, await secure.handshake(spend))
        except (SSLEOFError, SSLZeroReturnError) as error:  # which of them depends on the version of Python
            # Who speaks no TLS closes at the first words. Anybody else has answered
            # them, unless the link was cut just then.
            is_plain = host is not None and not secure.has_received
            raise ConnectionResetError(
                f"{HANDSHAKE_CLOSED}{f'; perhaps {TLS_MISMATCH}' if is_plain else ''}"
            ) from error
    except BaseException:
        sock.close()
        raise


HANDSHAKE_CLOSED = "the connection closed during the TLS handshake"
TLS_MISMATCH = "only one of the two nodes uses TLS. Configure the [tls] section on both"
TLS_ERROR_MESSAGES = {
    "certificate has expired": "the peer's certificate has expired. Issue a new one",
    "certificate is not yet valid": "the peer's certificate is not valid yet. Check the clocks of both machines",
    "unsuitable certificate purpose": "the peer's certificate does not allow both server and client authentication",
    "CERTIFICATE_VERIFY_FAILED": "the peer's certificate is not signed by a CA in this node's tls.ca_file",
    "ALERT_UNKNOWN_CA": "this node's certificate is not signed by a CA in the peer's tls.ca_file",
    "ALERT_CERTIFICATE_EXPIRED": "the peer reports that this node's certificate has expired. Issue a new one",
    "ALERT_UNSUPPORTED_CERTIFICATE": "the peer reports that this node's certificate does not allow both server and client authentication",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the peer presented no certificate",
    "WRONG_VERSION_NUMBER": TLS_MISMATCH,
}
"""What OpenSSL says, and what that means between nodes."""


def describe_error(error: BaseException) -> str:
    """Why a connection ended, or never began, for people."""
    text = str(error)
    if isinstance(error, SSLError):
        return next((why for sign, why in TLS_ERROR_MESSAGES.items() if sign in text), text)
    return strip_errno(text) or type(error).__name__
