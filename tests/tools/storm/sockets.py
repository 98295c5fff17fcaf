"""A minimal event loop and TLS connections for simulated workers.

A task is a generator that yields ``(socket or None, epoll events, deadline)``. It is resumed with True if the socket is
ready, and with False at the deadline. Trio and one thread per worker were tried first: for 3,000 workers, they needed
more CPU time than two cores have, which starved the brokers.
"""

import heapq
import os
import select
import socket
import ssl
import time
from collections import deque
from itertools import count

from tq.net.tls import TlsSocket
from tq.protocol.connection import ClientConnection, State
from tq.protocol.peer import ConnectionLost, build_hello, expect_hello_reply, receive_messages

READ_BYTES = 16_384
SLEEPERS_MAX = 4
"""How many sleeping tasks wake per iteration. A busy process thus starts handshakes late instead of stalling them all,
which workers with their own CPUs would never do.
"""


class Loop:
    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._by_descriptor = {}
        self._timers = []
        self._sleepers = deque()  # Tasks whose sleep has ended.
        self._waits = {}  # The number of each task's current wait, and its descriptor.
        self._numbers = count()

    def start(self, task) -> None:
        self._wait(task, None, 0, 0.0)

    def run(self) -> None:
        while True:
            for descriptor, _events in self._epoll.poll(self._timeout_s()):
                if descriptor in self._by_descriptor:
                    self._resume(self._by_descriptor[descriptor], True)
            # A timeout counts only if the socket is still not ready, because this process may have been too busy.
            now_s = time.monotonic()
            while self._timers and self._timers[0][0] <= now_s:
                _deadline_s, number, task, sock, events = heapq.heappop(self._timers)
                if sock is None:
                    self._sleepers.append(task)
                elif self._waits.get(task, (None,))[0] == number:
                    self._resume(task, _is_ready(sock, events))
            for _ in range(min(SLEEPERS_MAX, len(self._sleepers))):
                self._resume(self._sleepers.popleft(), None)

    def _timeout_s(self) -> float:
        return 0.0 if self._sleepers else max(0.0, self._timers[0][0] - time.monotonic())

    def _resume(self, task, is_ready) -> None:
        self._by_descriptor.pop(self._waits.pop(task)[1], None)
        try:
            self._wait(task, *task.send(is_ready))
        except StopIteration:
            return

    def _wait(self, task, sock, events, deadline_s) -> None:
        number, descriptor = next(self._numbers), None if sock is None else sock.fileno()
        self._waits[task] = number, descriptor
        heapq.heappush(self._timers, (deadline_s, number, task, sock, events))
        if descriptor is not None:
            self._by_descriptor[descriptor] = task
            try:
                self._epoll.modify(descriptor, events | select.EPOLLONESHOT)
            except FileNotFoundError:
                self._epoll.register(descriptor, events | select.EPOLLONESHOT)


def _is_ready(sock, events) -> bool:
    poll = select.poll()
    poll.register(sock, events)
    return bool(poll.poll(0))


def sleep(seconds: float):
    yield None, 0, time.monotonic() + seconds


def create_context() -> ssl.SSLContext:
    """Return a context that skips certificate validation, which would cost this process a lot and a broker nothing."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.sslsocket_class = type("TlsSocket", (TlsSocket, ssl.SSLSocket), {})
    return context


class Connection:
    """A TLS connection to a broker. Its methods raise ``ConnectionLost``. Use it in a ``with`` block."""

    def __init__(self, source: str) -> None:
        """Create a socket at the loopback address ``source``, because a broker's flood protection counts addresses."""
        self.protocol = ClientConnection()
        self._early_messages = []
        self._socket = socket.socket()
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.bind((source, 0))

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_error) -> None:
        self._socket.close()

    def open(self, context, address, hello_arguments, connect_s: float, hello_s: float):
        """Connect, and return the reply to HELLO. Also raises the broker's error."""
        deadline_s = time.monotonic() + connect_s
        self._socket.connect_ex(address)
        if not (yield self._socket, select.EPOLLOUT, deadline_s):
            raise ConnectionLost("TCP timed out")
        if code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise ConnectionLost(os.strerror(code))
        try:
            self._socket = context.wrap_socket(self._socket, do_handshake_on_connect=False)
            while not self._advance_handshake():
                if not (yield self._socket, select.EPOLLIN, deadline_s):
                    raise ConnectionLost("the TLS handshake timed out")
        except OSError as error:
            raise ConnectionLost("closed during the TLS handshake") from error
        reply, *self._early_messages = yield from self.request(build_hello(*hello_arguments), hello_s)
        return expect_hello_reply(reply)

    def _advance_handshake(self) -> bool:
        try:
            self._socket.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def send(self, messages) -> None:
        if messages and self.protocol.state is not State.LEAVING:
            try:
                self._socket.send(b"".join(map(self.protocol.send, messages)))
            except OSError as error:
                raise ConnectionLost("the broker closed the connection") from error

    def request(self, message, timeout_s: float):
        self.send([message])
        messages = yield from self.read(time.monotonic() + timeout_s)
        if not messages:
            raise ConnectionLost(f"{type(message).__name__} timed out")
        return messages

    def read(self, deadline_s: float):
        """Return the next messages, or none at the deadline."""
        messages, self._early_messages = self._early_messages, []
        while not messages and (yield self._socket, select.EPOLLIN, deadline_s):
            try:
                messages = list(receive_messages(self.protocol, self._socket.recv(READ_BYTES)))
            except BlockingIOError:
                continue
            except OSError as error:
                raise ConnectionLost("the broker closed the connection") from error
        return messages
