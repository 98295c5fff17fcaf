"""The byte stream of one peer connection, with or without TLS.

``send_now`` writes to the socket synchronously, so that an entry is on its way to the peers before this node syncs its
own copy, without a task switch in between. A task sends any remainder with ``send_all``.
"""

import os
import socket
from functools import partial
from ssl import SSLCertVerificationError, SSLContext, SSLEOFError, SSLError, SSLZeroReturnError
from typing import Protocol

import trio

from tq import limits, portability
from tq.model import verify_codes
from tq.raft.transport.tls_socket import TlsSocket
from tq.util.read_buffer import read_bytes

Address = tuple[str, int]


class PeerStream(Protocol):
    """A byte stream. Its methods raise OSError, SSLError, trio.BrokenResourceError or trio.ClosedResourceError."""

    def send_now(self, data: bytes) -> int:
        """Send without blocking, and return how many bytes were accepted. Do not call this during ``send_all``."""
        ...

    async def send_all(self, data: bytes) -> None:
        """Send all of ``data``. Only one task may do this at a time."""
        ...

    async def receive_some(self) -> bytes:
        """Wait for data and return it, or return no bytes at the end of the stream. Cancellation loses no data."""
        ...

    async def aclose(self) -> None: ...

    @property
    def host(self) -> str:
        """The IP address of the other end. Raises OSError."""
        ...


class SocketStream:
    """A ``PeerStream`` on a socket.

    Args:
        sock: a connected, non-blocking socket, which ``aclose`` closes.
        tls: the TLS layer on that socket, after its handshake.
        early_data: the data that arrived with the end of the TLS handshake.
    """

    def __init__(self, sock: socket.socket, tls: TlsSocket | None = None, early_data: bytes = b"") -> None:
        self._socket = sock
        self._send = (tls or sock).send
        self._recv = tls.recv if tls else partial(read_bytes, sock.recv_into)
        self._early_data = early_data
        self._is_sending = False

    def send_now(self, data: bytes) -> int:
        """Send as much of ``data`` as possible without blocking, and return the number of bytes sent."""
        try:
            return self._send(data)
        except BlockingIOError, InterruptedError:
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
        """Wait for data and return it. The result is empty at the end of the stream."""
        if self._early_data:
            early, self._early_data = self._early_data, b""
            return early
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                return self._recv(limits.SOCKET_READ_BYTES)
            except BlockingIOError, InterruptedError:
                continue

    async def aclose(self) -> None:
        """Close the socket unless it is already closed, and wake the trio tasks that are waiting on it."""
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    @property
    def host(self) -> str:
        host: str = self._socket.getpeername()[0]
        return host


async def connect(address: Address, tls: SSLContext | None) -> PeerStream:
    """Connect to whichever of the host's addresses responds first (RFC 8305). Raises OSError or SSLError."""
    host, port = address
    try:
        stream = await trio.open_tcp_stream(host, port)
    except OSError as error:
        causes = error.__cause__.exceptions if isinstance(error.__cause__, BaseExceptionGroup) else [error.__cause__]
        # Report "connection refused" only if every address refused, because it is taken as a sign that the peer has
        # exited.
        raise (
            next((cause for cause in causes if not isinstance(cause, ConnectionRefusedError)), causes[0]) or error
        ) from error
    return await open_stream(socket.socket(fileno=stream.socket.detach()), tls, host)


async def open_stream(sock: socket.socket, tls: SSLContext | None, host: str | None = None) -> PeerStream:
    """Configure a connected socket and perform the TLS handshake, if any. On any error, the socket is closed.

    ``host`` is the server name on an outbound connection. The kernel buffers are several megabytes, so that a large
    entry does not wait for this process to be scheduled.
    """
    try:
        sock.setblocking(False)
        portability.send_without_delay(sock)
        portability.request_socket_buffers(sock, limits.PEER_SOCKET_BYTES)
        if tls is None:
            return SocketStream(sock)
        tls_socket = TlsSocket(sock, tls, host)
        try:
            return SocketStream(sock, tls_socket, await tls_socket.handshake())
        except (SSLEOFError, SSLZeroReturnError) as error:  # depending on the Python version
            # A server without TLS closes the connection without responding. A TLS server would have sent something,
            # unless the network failed at that moment.
            may_be_plaintext = host is not None and not tls_socket.has_received
            raise ConnectionResetError(
                f"{HANDSHAKE_CLOSED}{f'; perhaps {TLS_MISMATCH}' if may_be_plaintext else ''}"
            ) from error
    except BaseException:
        sock.close()
        raise


HANDSHAKE_CLOSED = "the connection closed during the TLS handshake"
TLS_MISMATCH = "only one of the two nodes uses TLS. Configure the [tls] section on both"
CERTIFICATE_PROBLEMS = {
    verify_codes.EXPIRED: "the peer's certificate or its CA has expired. Issue a new one",
    verify_codes.NOT_YET_VALID: "the peer's certificate is not valid yet. Check the clocks of both machines",
    verify_codes.WRONG_PURPOSE: "the peer's certificate does not allow both server and client authentication",
}
TLS_ERROR_MESSAGES = {
    "CERTIFICATE_VERIFY_FAILED": "the peer's certificate is not signed by a CA in this node's tls.ca_file",
    "ALERT_UNKNOWN_CA": "this node's certificate is not signed by a CA in the peer's tls.ca_file",
    "ALERT_CERTIFICATE_EXPIRED": "the peer reports that this node's certificate or its CA has expired. Issue a new one",
    "ALERT_UNSUPPORTED_CERTIFICATE": (
        "the peer reports that this node's certificate does not allow both server and client authentication"
    ),
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the peer presented no certificate",
    "WRONG_VERSION_NUMBER": TLS_MISMATCH,
}
"""Explanations for OpenSSL's reason codes, without the protocol version with which some of them start."""


def describe_error(error: BaseException) -> str:
    """Return a human-readable reason why a connection failed."""
    if isinstance(error, SSLCertVerificationError) and error.verify_code in CERTIFICATE_PROBLEMS:
        return CERTIFICATE_PROBLEMS[error.verify_code]
    if isinstance(error, SSLError):
        reason = getattr(error, "reason", None) or ""
        return next((message for code, message in TLS_ERROR_MESSAGES.items() if reason.endswith(code)), str(error))
    if isinstance(error, OSError) and error.errno:
        # trio adds the address to ``strerror``, but the caller shows it. The resolver has its own error numbers.
        return str(error.strerror) if isinstance(error, socket.gaierror) else os.strerror(error.errno)
    return str(error) or type(error).__name__
