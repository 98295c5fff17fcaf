"""Test support: a scripted broker on the loopback interface, with one thread per connection."""

import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Any, Self

from tq.errors import ProtocolError, TqError, to_wire
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, BrokerConnection, ConnectionClosed

CLOSE = object()
"""A scripted response that closes the connection."""
Responder = Callable[[Any], Any]


class FakeBroker:
    """A broker whose responses come from a function, which runs on the connection's thread.

    The function returns a message, a list of messages, None for no response, or ``CLOSE``. ``tls`` enables TLS.

    Attributes:
        requests: All requests except HELLO and GIVE_UP.
        given_up: The GIVE_UP requests.
        connections: The number of connections so far.
        auths: The credentials in each HELLO.
        hello_error: If set, the error with which HELLO is rejected.
    """

    def __init__(
        self,
        answer: Responder,
        *,
        hello_error: TqError | None = None,
        tls: ssl.SSLContext | None = None,
        host: str = "127.0.0.1",
    ) -> None:
        self.hello_error = hello_error
        self.features: list[str] = []  # The features in the HELLO reply.
        self.server = "tq/fake"
        self.cluster_id = b"C" * 16
        self.auths: list[Any] = []
        self._tls = tls
        self._host = host
        self.requests: list[Any] = []
        self.given_up: list[m.GiveUp] = []
        self.connections = 0
        self._respond = answer
        self._listener = socket.create_server((host, 0))
        self._sockets: list[tuple[socket.socket, BrokerConnection]] = []
        self._lock = threading.Lock()
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    @property
    def address(self) -> str:
        return f"{self._host}:{self._listener.getsockname()[1]}"

    def push(self, message: m.Message) -> None:
        """Send a message on the newest connection."""
        with self._lock:
            sock, connection = self._sockets[-1]
            sock.sendall(connection.send(message))

    def drop(self) -> None:
        """Close all open connections."""
        with self._lock:
            for sock, _connection in self._sockets:
                _shut_down(sock)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        _shut_down(self._listener)
        self._listener.close()
        self.drop()
        for thread in self._threads:
            thread.join(10)
        for sock, _connection in self._sockets:
            sock.close()

    def _accept(self) -> None:
        while True:
            try:
                sock, _peer = self._listener.accept()
            except OSError:
                return
            connection = BrokerConnection()
            self.connections += 1
            if self._tls is not None:
                try:
                    sock = self._tls.wrap_socket(sock, server_side=True)
                except OSError:
                    continue  # The client aborted the handshake.
            with self._lock:
                self._sockets.append((sock, connection))
            thread = threading.Thread(target=self._serve, args=(sock, connection), daemon=True)
            self._threads.append(thread)
            thread.start()

    def _serve(self, sock: socket.socket, connection: BrokerConnection) -> None:
        try:
            while True:
                data = sock.recv(1 << 20)
                with self._lock:
                    connection.receive_data(data)
                if not self._respond_to_all(sock, connection):
                    return
        except ProtocolError as error:
            sock.sendall(connection.send(m.ErrorReply(None, to_wire(error))))
        except OSError:
            return
        finally:
            _shut_down(sock)

    def _respond_to_all(self, sock: socket.socket, connection: BrokerConnection) -> bool:
        while True:
            with self._lock:
                event = connection.next_event()
            if event is NEED_DATA:
                return True
            if isinstance(event, ConnectionClosed):
                return False
            response: Any
            if isinstance(event, m.Hello):
                self.auths.append(event.auth)
                if self.hello_error is not None:
                    response = m.ErrorReply(event.rid, to_wire(self.hello_error))
                else:
                    response = m.HelloReply(
                        event.rid, 1, self.features, {}, 1_000, self.cluster_id, "n1", None, self.server, 0
                    )
            elif isinstance(event, m.GiveUp):
                self.given_up.append(event)
                response = m.GiveUpReply(event.rid)
            else:
                self.requests.append(event)
                response = self._respond(event)
            if response is CLOSE:
                return False
            for message in response if isinstance(response, list) else [] if response is None else [response]:
                # A worker that quits does not wait for responses, and its last requests must still be handled.
                with self._lock, suppress(ConnectionError):
                    sock.sendall(connection.send(message))


def _shut_down(sock: socket.socket) -> None:
    try:
        sock.shutdown(socket.SHUT_RDWR)
    except OSError:
        return


def reply_created(request: m.SubmitTask) -> m.SubmitReply:
    return m.SubmitReply(request.rid, 10, [0] * len(request.specs))
