"""A non-blocking TLS layer whose ``send`` and ``recv`` behave like those of a socket.

It uses OpenSSL's memory buffers, so that one system call transfers many TLS records. Encryption cannot be undone. If
the kernel accepts only part of an encrypted chunk, ``send`` does not count that chunk yet. The caller passes the same
bytes again, and ``send`` counts them once the ciphertext has been written, without encrypting them twice.

Handshakes run on the event loop, so a listener must limit how many run in each turn. Threads were rejected. Most of a
handshake's cost is Python code, and on a machine that is short of CPU time, the loop waited for the GIL after each of
its system calls until Raft lost its leader.

trio's SSLStream was rejected because its ``send`` is a coroutine, and because it sends no alert when it rejects a
certificate.
"""

import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from tq import limits
from tq.util.read_buffer import read_bytes

RECORD_BYTES: Final = 16 * limits.KIB
"""The maximum size of a TLS record's contents."""
CHUNK_BYTES: Final = 3 * RECORD_BYTES
"""The most that is read or encrypted at a time. OpenSSL's buffers never shrink, and there may be thousands of
connections. A chunk also fits in the 64 KiB send buffer of a new connection.
"""
PROTOCOL_VERSION_ALERT: Final = b"\x15\x03\x01\x00\x02\x02\x46"
"""A fatal protocol_version alert."""
CONTROL_BYTES_MAX: Final = limits.MIB
"""The limit on TLS's own responses, such as key updates, that the peer has not read."""


class TlsSocket:
    """A TLS connection on a socket.

    Args:
        sock: a connected, non-blocking socket.
        host: the server name on an outbound connection, or None on an inbound one.

    Attributes:
        has_received: the peer has sent at least one byte.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, host: str | None = None) -> None:
        """Wrap a connected socket. ``host`` is the server's name on the client side, and None on the server side."""
        self._socket = sock
        # OpenSSL reads and writes ciphertext in these memory buffers instead of using the socket.
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self.has_received = False
        self._unsent = b""  # ciphertext that the kernel has not accepted yet
        # Plaintext bytes that are already encrypted, but that ``send`` has not reported as sent. The caller will pass
        # them again, and they must not be encrypted twice.
        self._unreported_bytes = 0

    async def handshake(self, before_step: Callable[[bool], Awaitable[object]] | None = None) -> bytes:
        """Perform the TLS handshake, and return any application data that arrived with its end.

        ``before_step`` can delay each computation step. Its argument is true for the first one.

        Raises:
            ssl.SSLError: the handshake failed, and an alert was sent to the peer.
            OSError: the connection failed.
            trio.ClosedResourceError: the socket was closed during the handshake.
        """
        if self._tls.server_side:  # A server has nothing to compute before the client's first message.
            await self._receive_handshake_data()
        is_first_step = True
        while True:
            if before_step is not None:
                await before_step(is_first_step)
                if self._socket.fileno() < 0:
                    raise trio.ClosedResourceError("the socket was closed during the TLS handshake")
                if is_first_step:
                    self._check_peer_is_waiting()
            is_done, is_first_step = self._handshake_step(), False
            self._unsent += self._outgoing.read()
            while self._unsent:
                try:
                    self._flush()
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(self._socket)
            if is_done:
                early_data, _is_eof = self._decrypt()
                return early_data
            await self._receive_handshake_data()

    async def _receive_handshake_data(self) -> None:
        await trio.lowlevel.wait_readable(self._socket)
        self._read_ciphertext(RECORD_BYTES)

    def _check_peer_is_waiting(self) -> None:
        """Raise OSError if the peer has given up during the delay, which saves the cost of its handshake."""
        with suppress(BlockingIOError):
            if not self._socket.recv(1, socket.MSG_PEEK):
                raise ConnectionAbortedError("the connection closed before its TLS handshake started")

    def _handshake_step(self) -> bool:
        """Advance the handshake, and return whether it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError:
            self._send_alert()
            raise
        return True

    def _send_alert(self) -> None:
        """Try to send OpenSSL's pending alert.

        OpenSSL has none for a peer without TLS, so a fixed alert is sent then.
        """
        try:
            self._socket.send(self._outgoing.read() or PROTOCOL_VERSION_ALERT)
        except OSError:
            pass  # the peer has already disconnected

    # ---- socket interface ----------------------------------------------------------------------------

    def recv(self, size: int) -> bytes:
        """Read up to ``size`` bytes from the socket, and return the plaintext. Raises BlockingIOError if no record is
        complete.
        """
        self._read_ciphertext(size)
        data, is_eof = self._decrypt()
        if self._outgoing.pending:  # The peer requested a TLS key update. The response goes out with the next send.
            self._unsent += self._outgoing.read()
            # Limit these responses. `_unreported_bytes` of the buffer are application data, which does not count.
            if len(self._unsent) > self._unreported_bytes + CONTROL_BYTES_MAX:
                raise ConnectionAbortedError("the peer keeps requesting TLS key updates without reading the responses")
        if data or is_eof:
            return data
        raise BlockingIOError

    def _decrypt(self) -> tuple[bytes, bool]:
        """Return the plaintext of all complete records, and whether the stream has ended."""
        parts: list[bytes] = []
        is_eof = False
        try:
            # Continue while there is ciphertext to decrypt, or plaintext that OpenSSL has not returned yet.
            while self._incoming.pending or self._tls.pending():
                parts.append(read_bytes(self._decrypt_into, RECORD_BYTES))
                if not parts[-1]:
                    is_eof = True
                    break
            else:
                # All input was consumed, so the stream has ended only if the socket has.
                is_eof = self._incoming.eof
        # The last record is incomplete. A later call decrypts it.
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError, ssl.SSLEOFError:
            is_eof = True
        return b"".join(parts), is_eof

    def _decrypt_into(self, buffer: memoryview) -> int:
        return self._tls.read(len(buffer), buffer)  # type: ignore[return-value]  # The stubs lack this form.

    def send(self, data: bytes | memoryview) -> int:
        """Encrypt and send as much of ``data`` as possible, and return the number of plaintext bytes sent.

        Raises BlockingIOError if no bytes could be sent.
        """
        sent_bytes = 0
        view = memoryview(data)
        try:
            while True:
                if self._unsent:
                    self._flush()
                counted = min(self._unreported_bytes, len(data) - sent_bytes)
                self._unreported_bytes -= counted
                sent_bytes += counted
                if sent_bytes == len(data):
                    return sent_bytes
                self._encrypt(view[sent_bytes : sent_bytes + CHUNK_BYTES])
        except BlockingIOError:
            if sent_bytes:
                return sent_bytes
            raise

    def shutdown(self) -> None:
        """Send TLS's close notification, and shut down the sending side of the socket."""
        try:
            self._tls.unwrap()
        except ssl.SSLError:
            pass  # unwrap would wait for the peer's own notification
        self._unsent += self._outgoing.read()
        try:
            self._flush()
        except BlockingIOError:
            pass  # a peer that is not reading does not need the notification
        self._socket.shutdown(socket.SHUT_WR)

    # ---- internals -----------------------------------------------------------------------------------

    def _read_ciphertext(self, size: int) -> None:
        data = read_bytes(self._socket.recv_into, min(size, CHUNK_BYTES))
        if data:
            self.has_received = True
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def _encrypt(self, data: memoryview) -> None:
        """Encrypt ``data`` into the output buffer. ``send`` counts these bytes as sent only after the buffer is
        written.
        """
        offset = 0
        while offset < len(data):
            offset += self._tls.write(data[offset:])
        self._unreported_bytes = offset
        self._unsent = self._outgoing.read()

    def _flush(self) -> None:
        """Write the pending ciphertext. Raises BlockingIOError if some of it remains."""
        sent = self._socket.send(self._unsent)
        if sent < len(self._unsent):
            self._unsent = self._unsent[sent:]
            raise BlockingIOError
        self._unsent = b""
