"""A socket that speaks TLS and never blocks: ``send`` and ``recv`` are as those of a socket.

It carries what OpenSSL has put into memory: one system call takes or brings many records, as it does many frames. What
was encrypted cannot be taken back, so where the kernel takes a part, ``send`` counts those bytes when the rest has
gone; until then it is given them again, and does not look at them.

Handshakes are the work of threads. A thousand clients that come back at once would hold up the loop for longer than an
election.

Rejected: trio's SSLStream. Its ``send`` is a coroutine, and who refuses a certificate does not say so to the other end.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from typing import Final

import trio

from tq import limits
from tq.system import thread_cpu_s

RECORD_BYTES: Final = 16 * limits.KIB
"""The most that a record of TLS holds."""
CHUNK_BYTES: Final = 3 * RECORD_BYTES
"""Read or encrypted at once. OpenSSL's memory never shrinks, and there may be thousands of connections. And a kernel
that has 64 KiB of room, as for a new connection, takes it whole."""
PROTOCOL_VERSION_ALERT: Final = b"\x15\x03\x01\x00\x02\x02\x46"
"""Fatal: protocol_version."""
CONTROL_BYTES_MAX: Final = limits.MIB
"""Of records that TLS itself answers with, and the peer does not read."""
HANDSHAKE_LIMITER: Final = trio.CapacityLimiter(2)
"""At a time: threads, that leave the processor to the loop."""


class TlsSocket:
    """
    Args:
        sock: connected, non-blocking.
        host: that was dialed; None: it was accepted.

    Attributes:
        has_heard: the peer has sent something.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, host: str | None = None) -> None:
        self._socket = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self.has_received = False
        self._unsent = b""  # encrypted
        self._step_cpu_s = 0.0
        self._unreported_bytes = 0  # given to ``send``, and not counted yet: they are in ``_unsent``

    async def handshake(self, spend: Callable[[float], object] = lambda _seconds: None) -> bytes:
        """Returns what came with its end. spend: is told what each step takes of a processor, in seconds.

        Raises:
            ssl.SSLError: it failed, and the peer was told why.
            OSError: the peer is gone.
            trio.ClosedResourceError: the socket was closed meanwhile.
        """
        while True:
            try:
                is_done = await trio.to_thread.run_sync(self._handshake_step, limiter=HANDSHAKE_LIMITER)
            finally:
                spend(self._step_cpu_s)
            if self._socket.fileno() < 0:
                raise trio.ClosedResourceError("the socket was closed during the TLS handshake")
            self._unsent += self._outgoing.read()
            while self._unsent:
                try:
                    self._flush()
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(self._socket)
            if is_done:
                return self._decrypt()[0]
            await trio.lowlevel.wait_readable(self._socket)
            self._fill(RECORD_BYTES)

    def _handshake_step(self) -> bool:
        begun_s = thread_cpu_s()
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError:
            self._send_alert()
            raise
        finally:
            self._step_cpu_s = thread_cpu_s() - begun_s
        return True

    def _send_alert(self) -> None:
        """The alert that TLS has for the peer, if the kernel takes it. OpenSSL has
        none for who speaks no TLS at all."""
        try:
            self._socket.send(self._outgoing.read() or PROTOCOL_VERSION_ALERT)
        except OSError:
            pass  # it is gone, and will not ask

    # ---- as a socket ---------------------------------------------------------------------------------

    def recv(self, size: int) -> bytes:
        """All that ``size`` bytes of the socket hold. BlockingIOError: not a whole record yet."""
        self._fill(size)
        data, is_over = self._decrypt()
        if self._outgoing.pending:  # new keys were asked for; the answer goes with what is sent next
            self._unsent += self._outgoing.read()
            if len(self._unsent) > self._unreported_bytes + CONTROL_BYTES_MAX:
                raise ConnectionAbortedError("the peer keeps requesting TLS key updates without reading the responses")
        if data or is_over:
            return data
        raise BlockingIOError

    def _decrypt(self) -> tuple[bytes, bool]:
        """What has been read, and whether nothing more will come."""
        parts: list[bytes] = []
        is_over = False
        try:
            while self._incoming.pending or self._tls.pending():
                parts.append(self._tls.read(RECORD_BYTES))
                if not parts[-1]:
                    is_over = True
                    break
            else:
                is_over = self._incoming.eof
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
            is_over = True
        return b"".join(parts), is_over

    def send(self, data: bytes | memoryview) -> int:
        """How much of it has gone. BlockingIOError: nothing now."""
        taken = 0
        view = memoryview(data)
        try:
            while True:
                if self._unsent:
                    self._flush()
                counted = min(self._unreported_bytes, len(data) - taken)
                self._unreported_bytes -= counted
                taken += counted
                if taken == len(data):
                    return taken
                self._encrypt(view[taken : taken + CHUNK_BYTES])
        except BlockingIOError:
            if taken:
                return taken
            raise

    def shutdown(self) -> None:
        """Says so inside, too."""
        try:
            self._tls.unwrap()
        except ssl.SSLError:
            pass  # it waits for the peer to say the same
        self._unsent += self._outgoing.read()
        try:
            self._flush()
        except BlockingIOError:
            pass  # who does not read will not miss it
        self._socket.shutdown(socket.SHUT_WR)

    # ---- inside --------------------------------------------------------------------------------------

    def _fill(self, size: int) -> None:
        data = self._socket.recv(min(size, CHUNK_BYTES))
        if data:
            self.has_received = True
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def _encrypt(self, data: memoryview) -> None:
        at = 0
        while at < len(data):
            at += self._tls.write(data[at:])
        self._unreported_bytes = at
        self._unsent = self._outgoing.read()

    def _flush(self) -> None:
        """Raises BlockingIOError: something is left."""
        sent = self._socket.send(self._unsent)
        if sent < len(self._unsent):
            self._unsent = self._unsent[sent:]
            raise BlockingIOError
        self._unsent = b""
