"""A client or worker connection: its bounded output buffer, and the cleanup that runs when it closes.

Output goes to a ``ByteSink``, which is a socket or a relay to another node. The broker writes to it directly, so all
responses to one log entry leave in one system call per connection. Only bytes that the sink does not accept immediately
wait for a writer task.

Invariants:

- ``send`` never blocks or raises. Undelivered output is dealt with in ``close``.
- If the connection closes before a claim reply was written, its grants are released immediately and do not count as
  attempts.
- The callbacks in ``on_close`` run once when the connection closes. Each has a key, so that its owner can remove it.
- A client with more than ``CONNECTION_OUT_BYTES_MAX`` unread bytes is disconnected, so a slow reader cannot exhaust
  memory.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import attrs

from tq import limits
from tq.broker.core.principal import UNRESTRICTED
from tq.errors import DataDamaged, PayloadTooLarge, StorageFailed, TqError, to_wire
from tq.model import cbor
from tq.protocol import connection as protocol
from tq.protocol.connection import State
from tq.protocol.frames import HEADER_BYTES, encode_frame, encode_header
from tq.protocol.messages import ClaimReply, ErrorReply, Event, HelloReply, Message
from tq.protocol.peer import LEADER

WRITE_BYTES = limits.MIB
"""The approximate maximum size of one write."""

SHARED_BUFFER_MIN_BYTES = 16 * limits.KIB
"""Event frames of at least this size are shared between subscribers instead of being copied."""
REPLY_OVERHEAD_BYTES = 64 * limits.KIB
"""The maximum size of a list reply, excluding its items."""
_EVENT_HEAD = cbor.array_header(3)
_EMPTY_LIST = cbor.array_header(0)
_LIST_HEAD_BYTES = 5
_NOT_LAST = cbor.dumps(False)


class ByteSink(Protocol):
    """The destination of a connection's output. ``socket.socket`` implements this protocol."""

    def send(self, data: bytes | memoryview, /) -> int:
        """Write as much as possible without blocking, and return the number of bytes written.

        Raises:
            BlockingIOError: Nothing can be written now.
            OSError: The other end has disconnected.
        """
        ...

    def close(self) -> object: ...


def _zero_clock() -> float:
    """Return a constant time, which disables the time limit per turn. Requests that arrive singly do not need it."""
    return 0.0


class Connection:
    """A ``Requester`` that writes protocol frames to a ``ByteSink``."""

    def __init__(
        self,
        sink: ByteSink,
        peer: str,
        unflushed: dict[Connection, None],
        release_undelivered: Callable[[bytes, list[Any]], None],
    ) -> None:
        self.peer = peer
        self.origin = peer  # The socket's address. ``peer`` may become that of a proxied client.
        # The client's identity and permissions, which HELLO replaces with those of its API key.
        self.principal = UNRESTRICTED
        self.protocol = protocol.BrokerConnection()
        self.is_closed = False
        self.is_handshaking = False  # Nothing can be sent until the TLS handshake has finished.
        self.is_local = False  # The client connected from this machine without TLS.
        self.is_relayed = False  # The client is connected to another node.
        self.is_crowded = False  # The broker was close to its connection limit when it admitted this client.
        self.has_sent_request = False  # Any request other than HELLO and PING.
        self.is_worker = False  # The client has claimed tasks or sent a heartbeat.
        self.is_paused = False  # No further requests are read until ``resume``.
        self.on_resume: Callable[[], object] | None = None  # Set by drivers that can stop reading.
        # Requests were read, but wait until other connections have been served.
        self.has_buffered_requests = False
        # The clock that limits how long this connection's requests are handled in a row.
        self.now_s: Callable[[], float] = _zero_clock
        # Callbacks, keyed so that their owners can remove them.
        self.on_close: dict[object, Callable[[], object]] = {}
        self.on_write_blocked: Callable[[Connection], None] | None = None
        self.before_close: Callable[[], object] | None = None  # Called just before the socket is closed.
        self.admit: Callable[[], object] | None = None  # Called when HELLO succeeds. May raise Backpressure.
        self._sink = sink
        self._unflushed = unflushed  # The broker's ordered set of the connections that have output to write.
        # Releases the leases of tasks whose reply never reached the worker.
        self._release_undelivered = release_undelivered
        self._unsent: deque[bytes | memoryview] = deque()
        self.unsent_bytes = 0
        self._sent_bytes = 0  # The total since the connection opened.
        # The unwritten replies that lease tasks to a worker, as (value of ``_sent_bytes`` once the reply is written,
        # session, grants).
        self._unsent_grants: deque[tuple[int, bytes, list[Any]]] = deque()

    def pause(self) -> None:
        """Stop reading requests, if the driver can. A relayed connection shares its socket, so it cannot be paused."""
        self.is_paused = self.on_resume is not None

    def resume(self) -> None:
        if self.is_paused and self.on_resume is not None:
            self.is_paused = False
            self.on_resume()

    # ---- output ------------------------------------------------------------------------------------

    def send(self, message: Message) -> bool:
        """Queue a message for the next ``flush``. Return False if the connection is closed."""
        if self.is_closed:
            return False
        if self.unsent_bytes > limits.CONNECTION_OUT_BYTES_MAX:
            # ``flush`` disconnects a slow reader too, but one log entry's responses can far exceed the limit by then.
            self.close()
            return False
        try:
            data = self.protocol.send(message)
        except PayloadTooLarge as error:
            # The response does not fit into one frame, but the request still needs one.
            data = self.protocol.send(ErrorReply(message.rid, to_wire(error)))  # type: ignore[attr-defined]
        if not data:  # The protocol has ended, for example after a violation, and allows no further messages.
            return False
        self._enqueue(data)
        return True

    def accept_hello(self, reply: HelloReply) -> None:
        """Admit the client and send the reply to its HELLO. Raise Backpressure if the connection limit is reached."""
        if self.is_closed:
            return  # The client disconnected while its key was being checked.
        if self.admit is not None:
            # The server sets this callback to enforce its connection limit.
            self.admit()
        if self.is_crowded:  # Leave the remaining connections to clients that cannot use another node.
            reply = attrs.evolve(reply, features=[feature for feature in reply.features if feature != LEADER])
        self.send(reply)

    def send_error(self, rid: int | None, error: TqError) -> None:
        """Send an error response.

        DataDamaged and StorageFailed are raised instead, because they must stop this node. The client then retries on
        another node, or on this one after its restart.
        """
        if isinstance(error, DataDamaged | StorageFailed):
            raise error
        if not self.is_handshaking:  # Nothing can be sent before the TLS handshake has finished.
            self.send(ErrorReply(rid, to_wire(error)))

    def send_events(self, subscription: int, events: bytes) -> None:
        """Queue an ``Event`` frame for a subscription. ``events`` is already encoded as CBOR.

        The body is assembled by hand from three encoded parts: the start of the array with the subscription's ID, the
        events, and ``_NOT_LAST``, the flag which says that the subscription continues.

        Large ``events`` are queued as a separate buffer, so that all subscribers share one copy.
        """
        # ``LEAVING`` means that the connection is being shut down gracefully, during which events are still delivered.
        if self.protocol.state in (State.OPEN, State.LEAVING) and not self.is_closed:
            head = _EVENT_HEAD + cbor.dumps(subscription)
            if len(events) < SHARED_BUFFER_MIN_BYTES:
                self._enqueue(encode_frame(Event.TYPE, b"".join((head, events, _NOT_LAST))))
            else:
                self._enqueue(encode_header(Event.TYPE, len(head) + len(events) + len(_NOT_LAST)) + head)
                self._enqueue(events)
                self._enqueue(_NOT_LAST)

    def send_items(self, reply: Message, items: Sequence[bytes]) -> None:
        """Queue a reply whose last field is an empty list, after splicing these CBOR-encoded items into that list.

        Raises:
            PayloadTooLarge: The items do not fit into one frame.
        """
        size = sum(map(len, items)) + _LIST_HEAD_BYTES
        if size > limits.FRAME_BYTES_MAX - REPLY_OVERHEAD_BYTES:
            raise PayloadTooLarge(
                f"the response is too large: it needs more than {size:,} bytes, and a message is limited to "
                f"{limits.FRAME_BYTES_MAX:,} bytes. Request fewer items",
                detail={"field": "frame", "value": size, "bound": limits.FRAME_BYTES_MAX},
            )
        if not self.is_closed and (data := self.protocol.send(reply)):
            if data[-1:] != _EMPTY_LIST:
                raise AssertionError(f"{type(reply).__name__} does not end with an empty list")
            # Replace the empty list with a CBOR array: 0x9a is the header of an array with a 32-bit length.
            head = b"\x9a" + len(items).to_bytes(4, "big")
            self._enqueue(encode_frame(reply.TYPE, b"".join((data[HEADER_BYTES:-1], head, *items))))

    def send_grants(self, rid: int, index: int, session: bytes, grants: list[Any], *details: Any) -> None:
        """Reply to a worker's claim with the tasks that were leased to it (``grants``).

        The leases are tracked until the reply is written, so that they can be released if the connection closes first.

        ``details`` are the optional fields of ``ClaimReply``.
        """
        is_queued = self.send(ClaimReply(rid, index, grants, *details))
        if grants and is_queued:
            # The reply is last in the buffer, so it is fully written when ``_sent_bytes`` reaches this total.
            reply_end = self._sent_bytes + self.unsent_bytes
            self._unsent_grants.append((reply_end, session, grants))
        elif grants:
            self._release_undelivered(session, grants)

    def _enqueue(self, data: bytes) -> None:
        self._unsent.append(data)
        self.unsent_bytes += len(data)
        self._unflushed[self] = None

    def flush(self) -> None:
        """Write as much as the sink accepts now. Close the connection if the client has disconnected or is too slow."""
        if self.is_closed:
            return
        while self._unsent:
            data = self._next_write()
            try:
                sent = self._sink.send(data)
            except BlockingIOError, InterruptedError:
                sent = 0
            except OSError:
                self.close()
                return
            self._sent_bytes += sent
            self.unsent_bytes -= sent
            if sent < len(data):
                self._unsent.appendleft(memoryview(data)[sent:])  # A view avoids copying the rest on every try.
                break
        # Task assignments that were written completely no longer need to be released if the connection closes.
        while self._unsent_grants and self._unsent_grants[0][0] <= self._sent_bytes:
            self._unsent_grants.popleft()
        if self.unsent_bytes > limits.CONNECTION_OUT_BYTES_MAX:
            self.close()
        elif self._unsent and self.on_write_blocked is not None:
            self.on_write_blocked(self)

    def _next_write(self) -> bytes | memoryview:
        """Take the next buffer to write, joining small messages so that a thousand replies cost one system call.

        The size is limited because otherwise every try would copy a slow reader's whole backlog.
        """
        data = self._unsent.popleft()
        if not self._unsent or len(data) >= WRITE_BYTES:
            return data
        parts = [data]
        size = len(data)
        while self._unsent and size < WRITE_BYTES:
            parts.append(self._unsent.popleft())
            size += len(parts[-1])
        return b"".join(parts)

    # ---- closing -----------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the socket, discard unsent output, and run the close callbacks. Idempotent.

        The unsent output may include replies that lease tasks to a worker (``grants``). The worker will never receive
        those tasks, so they are released for other workers.
        """
        if self.is_closed:
            return
        self.is_closed = True
        self._unflushed.pop(self, None)
        if self.before_close is not None:
            self.before_close()
        # These callbacks refer to this connection, and the broker rarely collects reference cycles.
        self.admit = self.on_write_blocked = self.before_close = None
        self.resume()  # The reader must notice that the connection is closed.
        self._sink.close()
        self._unsent.clear()
        self.unsent_bytes = 0
        while self._unsent_grants:
            _reply_end, session, grants = self._unsent_grants.popleft()
            self._release_undelivered(session, grants)
        self.run_close_callbacks()

    def close_with_error(self, error: TqError) -> None:
        self.send_error(None, error)
        self.flush()
        self.close()

    def run_close_callbacks(self) -> None:
        """Run and remove the ``on_close`` callbacks, because no further request will get a response."""
        callbacks = list(self.on_close.values())
        self.on_close.clear()
        for callback in callbacks:
            callback()
