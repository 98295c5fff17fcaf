"""A simulated client or worker connection, which uses the real ``ClientConnection`` over a socket with a finite buffer.

The protocol implementation therefore detects duplicate responses and responses of the wrong type. No data moves until
the broker's owner calls ``serve`` and the client calls ``take``.
"""

from collections.abc import Callable
from typing import Any

from tq import limits
from tq.broker.broker import Broker
from tq.broker.core import framing
from tq.broker.core.connection import Connection
from tq.errors import ProtocolError, TqError, from_wire, to_wire
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, ClientConnection, ConnectionClosed

KERNEL_BYTES = 1 << 20


class SimSocket:
    """The broker's end of a socket. ``room`` is the number of unread bytes that the kernel buffers for the client."""

    def __init__(self, room: int = KERNEL_BYTES, on_send: Callable[[], None] = lambda: None) -> None:
        self.room = room
        self.to_broker = bytearray()
        self.to_client = bytearray()
        self.is_client_closed = False  # The client has shut down its side.
        self.is_broken = False  # The connection was reset, so reads and writes fail.
        self.is_closed = False
        self.on_send = on_send

    def send(self, data: bytes | memoryview) -> int:
        """Buffer as much of ``data`` as fits, and return that count. Raises like a non-blocking socket."""
        assert not self.is_closed, "the broker wrote to a closed socket"
        self.on_send()
        if self.is_broken:
            raise BrokenPipeError
        accepted_bytes = min(len(data), self.room - len(self.to_client))
        if accepted_bytes <= 0:
            raise BlockingIOError
        self.to_client += data[:accepted_bytes]
        return accepted_bytes

    def recv(self, count: int) -> bytes:
        """Return up to ``count`` bytes, or no bytes once the client has closed. Raises like a non-blocking socket."""
        assert not self.is_closed, "the broker read from a closed socket"
        if self.is_broken:
            raise ConnectionResetError
        if not self.to_broker and not self.is_client_closed:
            raise BlockingIOError
        data = bytes(self.to_broker[:count])
        del self.to_broker[:count]
        return data

    def close(self) -> None:
        self.is_closed = True


class SimClient:
    """A connection to a simulated broker.

    Args:
        node: The broker's node ID, for error messages.
        on_send: Called when the broker writes to the socket. It may raise ``PowerLoss``.

    Attributes:
        answers: The responses by request ID.
        pushes: The push messages in the order received.
        fatal: The error with which the broker closed the connection, if any.
        is_reading: Whether the client reads. If false, data accumulates in the socket.
        pending_requests: The requests that have no response yet, by request ID.
    """

    def __init__(
        self, broker: Broker, node: str, on_send: Callable[[], None] = lambda: None, room: int = KERNEL_BYTES
    ) -> None:
        self.node = node
        self.broker = broker
        self.socket = SimSocket(room, on_send)
        self.protocol = ClientConnection()
        self.answers: dict[int, m.Message] = {}
        self.pushes: list[m.Message] = []
        self.fatal: TqError | None = None
        self.is_reading = True
        self.rid = 0  # The ID of the latest request.
        self.pending_requests: dict[int, m.Message] = {}
        self.pending_since_ms: dict[int, int] = {}  # When the checker first saw each request
        # The broker has stopped handling this client's requests because too many responses are unread. It may still
        # have requests in its buffer.
        self._is_broker_paused = False
        # The broker's end of the connection. It adds itself to ``unflushed`` when it has output, and calls
        # ``release_undelivered`` for leased tasks that it could not deliver. ``connections`` is an ordered set.
        self.connection = Connection(self.socket, "client", broker.unflushed, broker.release_undelivered)
        broker.connections[self.connection] = None

    # ---- the client ---------------------------------------------------------------------------------

    def ask(self, kind: type[m.Message], *fields: Any, **options: Any) -> int:
        """Send a request and return its ID."""
        self.rid += 1
        message = kind(self.rid, *fields, **options)  # type: ignore[call-arg]  # The ID is always the first field.
        self.socket.to_broker += self.protocol.send(message)
        self.pending_requests[self.rid] = message
        return self.rid

    def take(self) -> bool:
        """Read and decode the data buffered for this client. Returns whether there was any."""
        if not self.socket.to_client and not self.socket.is_closed:
            return False
        data = bytes(self.socket.to_client)
        self.socket.to_client.clear()
        if data:
            self.protocol.receive_data(data)
        # Empty data tells the protocol that the stream has ended.
        if self.socket.is_closed:
            self.protocol.receive_data(b"")
        while True:
            event = self.protocol.next_event()
            if event is NEED_DATA or isinstance(event, ConnectionClosed):
                return bool(data)
            rid = getattr(event, "rid", None)
            if isinstance(event, m.ErrorReply) and rid is None:
                self.fatal = from_wire(event.error)
            elif rid is None:
                self.pushes.append(event)
            else:
                assert rid not in self.answers, f"request {rid} received two responses"
                self.answers[rid] = event
                self.pending_requests.pop(rid, None)
                self.pending_since_ms.pop(rid, None)

    def close(self) -> None:
        """Close the connection gracefully, so that the broker reads the end of the stream."""
        self.socket.is_client_closed = True

    def vanish(self) -> None:
        """Reset the connection, discarding buffered data and anything that the broker writes later."""
        self.socket.is_broken = True
        self.socket.to_client.clear()
        self.is_reading = False

    @property
    def is_closed(self) -> bool:
        return self.connection.is_closed

    # ---- the broker's side of the connection ----

    @property
    def has_broker_input(self) -> bool:
        """Whether the broker has data or a disconnection to process, and is not blocked by unread responses."""
        socket = self.socket
        if self.connection.is_closed:
            return False
        if self.connection.unsent_bytes > framing.READ_PAUSE_BYTES and not socket.is_broken:
            return False
        return bool(socket.to_broker or socket.is_client_closed or socket.is_broken or self._is_broker_paused)

    def serve(self) -> None:
        """Make the broker read and handle this client's requests, as its real listener does, but without blocking."""
        connection = self.connection
        try:
            if self._is_broker_paused:
                is_open = framing.handle_buffered_requests(self.broker, connection)
            else:
                is_open = framing.receive_data(self.broker, connection, self.socket.recv(limits.SOCKET_READ_BYTES))
            if not is_open:
                connection.close()
            self._is_broker_paused = connection.unsent_bytes > framing.READ_PAUSE_BYTES
        except ProtocolError as error:
            connection.send(m.ErrorReply(None, to_wire(error)))
            connection.flush()
            connection.close()
        except OSError:
            connection.close()
        if connection.is_closed:
            self.broker.connections.pop(connection, None)
