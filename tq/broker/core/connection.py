"""One client or worker that speaks the protocol: bytes out, bounded, and what must be undone when it goes.

They go a ``Way``: into a socket, or through the relay to another node. It is written directly: after
each entry, the replies of all commands it held leave in one system call a connection. Only what is
not taken at once waits for a writer task.

Rules
- ``send`` never blocks and never fails; what it cannot deliver is found out at ``close``.
- A reply of grants that was not handed to it when the connection closed is given to ``undelivered``:
  those grants go back at once, uncounted.
- ``on_close`` holds what to call then, by a key under which it is taken out again when it is moot.
- More than CONNECTION_OUT_BYTES_MAX unread bytes close the connection: a slow reader is cut off, not buffered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from tq import limits
from tq.broker.core.principal import UNRESTRICTED
from tq.errors import DataDamaged, PayloadTooLarge, StorageFailed, TqError, to_wire
from tq.model import cbor
from tq.protocol import connection as protocol
from tq.protocol.connection import State
from tq.protocol.frames import HEADER_BYTES, encode_frame, encode_header
from tq.protocol.messages import ClaimReply, ErrorReply, Event, HelloReply, Message

WRITE_BYTES = limits.MIB
"""About how much is given to the kernel at once."""

SHARED_BUFFER_MIN_BYTES = 16 * limits.KIB
"""From there on all who get the same events hold the same bytes."""
REPLY_OVERHEAD_BYTES = 64 * limits.KIB
"""Of a reply, at most, besides its many items."""
_EVENT_HEAD = cbor.array_header(3)
_EMPTY_LIST = cbor.array_header(0)
_LIST_HEAD_BYTES = 5
_NOT_LAST = cbor.dumps(False)


class ByteSink(Protocol):
    """``socket.socket`` is one."""

    def send(self, data: bytes | memoryview, /) -> int:
        """How much of it is taken now. Raises BlockingIOError: nothing; any other OSError: the other end is gone."""
        ...

    def close(self) -> object: ...


def _zero_clock() -> float:
    """For connections whose requests come one at a time."""
    return 0.0


class Connection:
    """An ``Asker``, at the end of a way."""

    def __init__(
        self,
        way: ByteSink,
        peer: str,
        unflushed: dict[Connection, None],
        undelivered: Callable[[bytes, list[Any]], None],
    ) -> None:
        self.peer = peer
        self.origin = peer  # the other end of its socket: ``peer`` may be who that one speaks for
        self.principal = UNRESTRICTED  # until HELLO says more
        self.protocol = protocol.BrokerConnection()
        self.is_closed = False
        self.is_handshaking = False  # nothing can be said yet: the handshake of TLS has not ended
        self.is_local = False
        self.is_relayed = False  # its client is at another node
        self.has_sent_request = False  # for anything but to be here
        self.has_buffered_requests = False  # requests that were read, and wait for the next turn
        self.now_s: Callable[[], float] = _zero_clock
        self.on_close: dict[object, Callable[[], object]] = {}
        self.on_write_blocked: Callable[[Connection], None] | None = None
        self.before_close: Callable[[], object] | None = None
        self.admit: Callable[[], object] | None = None  # when it is welcome; raises Backpressure
        self._sink = way
        self._unflushed = unflushed
        self._release_undelivered = undelivered
        self._unsent: deque[bytes | memoryview] = deque()
        self._unsent_bytes = 0
        self._sent_bytes = 0  # in all
        self._unsent_grants: deque[tuple[int, bytes, list[Any]]] = (
            deque()
        )  # (sent_bytes when delivered, session, grants)

    # ---- out ---------------------------------------------------------------------------------------

    def send(self, message: Message) -> bool:
        """It leaves at the next ``flush``."""
        if self.is_closed:
            return False
        if self._unsent_bytes > limits.CONNECTION_OUT_BYTES_MAX:
            self.close()  # not only in ``flush``: what one entry answers may be many times the bound
            return False
        try:
            data = self.protocol.send(message)
        except PayloadTooLarge as error:
            # The request is owed an answer: what it asked for does not fit one frame.
            data = self.protocol.send(ErrorReply(message.rid, to_wire(error)))  # type: ignore[attr-defined]
        if not data:
            return False
        self._enqueue(data)
        return True

    def accept_hello(self, reply: HelloReply) -> None:
        if self.is_closed:
            return  # it left while its key was looked up
        if self.admit is not None:
            self.admit()
        self.send(reply)

    def send_error(self, rid: int | None, error: TqError) -> None:
        """Raises what ends this node: it is no answer. Whoever asked finds another
        node, or this one when it runs again."""
        if isinstance(error, DataDamaged | StorageFailed):
            raise error
        if not self.is_handshaking:  # strangers come in thousands, and each word costs
            self.send(ErrorReply(rid, to_wire(error)))

    def send_events(self, subscription: int, events: bytes) -> None:
        if self.protocol.state in (State.OPEN, State.LEAVING) and not self.is_closed:
            head = _EVENT_HEAD + cbor.dumps(subscription)
            if len(events) < SHARED_BUFFER_MIN_BYTES:
                self._enqueue(encode_frame(Event.TYPE, b"".join((head, events, _NOT_LAST))))
            else:
                self._enqueue(encode_header(Event.TYPE, len(head) + len(events) + len(_NOT_LAST)) + head)
                self._enqueue(events)
                self._enqueue(_NOT_LAST)

    def send_items(self, reply: Message, items: Sequence[bytes]) -> None:
        size = sum(map(len, items)) + _LIST_HEAD_BYTES
        if size > limits.FRAME_BYTES_MAX - REPLY_OVERHEAD_BYTES:
            raise PayloadTooLarge(
                f"the response is too large: it needs more than {size:,} bytes, and a message is limited to "
                f"{limits.FRAME_BYTES_MAX:,} bytes. Request fewer items",
                detail={"field": "frame", "value": size, "bound": limits.FRAME_BYTES_MAX},
            )
        if not self.is_closed and (data := self.protocol.send(reply)):
            assert data[-1:] == _EMPTY_LIST, f"{type(reply).__name__} does not end with an empty list"
            head = b"\x9a" + len(items).to_bytes(4, "big")
            self._enqueue(encode_frame(reply.TYPE, b"".join((data[HEADER_BYTES:-1], head, *items))))

    def send_grants(self, rid: int, index: int, session: bytes, grants: list[Any]) -> None:
        is_queued = self.send(ClaimReply(rid, index, grants))
        if grants and is_queued:
            self._unsent_grants.append((self._sent_bytes + self._unsent_bytes, session, grants))
        elif grants:
            self._release_undelivered(session, grants)

    def _enqueue(self, data: bytes) -> None:
        self._unsent.append(data)
        self._unsent_bytes += len(data)
        self._unflushed[self] = None

    def flush(self) -> None:
        """Hand to the kernel what it takes now. Closes the connection if the peer is gone or too slow."""
        if self.is_closed:
            return
        while self._unsent:
            data = self._next_write()
            try:
                sent = self._sink.send(data)
            except (BlockingIOError, InterruptedError):
                sent = 0
            except OSError:
                self.close()
                return
            self._sent_bytes += sent
            self._unsent_bytes -= sent
            if sent < len(data):
                self._unsent.appendleft(memoryview(data)[sent:])  # else each try would copy the rest
                break
        while self._unsent_grants and self._unsent_grants[0][0] <= self._sent_bytes:
            self._unsent_grants.popleft()
        if self._unsent_bytes > limits.CONNECTION_OUT_BYTES_MAX:
            self.close()
        elif self._unsent and self.on_write_blocked is not None:
            self.on_write_blocked(self)

    def _next_write(self) -> bytes | memoryview:
        """Small messages together, so that a thousand replies cost one system call; but not all that a slow reader has
        left, or each try would copy it."""
        data = self._unsent.popleft()
        if not self._unsent or len(data) >= WRITE_BYTES:
            return data
        parts = [data]
        size = len(data)
        while self._unsent and size < WRITE_BYTES:
            parts.append(self._unsent.popleft())
            size += len(parts[-1])
        return b"".join(parts)

    @property
    def unsent_bytes(self) -> int:
        return self._unsent_bytes

    # ---- the end -----------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the way, release undelivered grants, tell whoever waits for this connection. Idempotent."""
        if self.is_closed:
            return
        self.is_closed = True
        self._unflushed.pop(self, None)
        if self.before_close is not None:
            self.before_close()
        self._sink.close()
        self._unsent.clear()
        self._unsent_bytes = 0
        while self._unsent_grants:
            _at, session, grants = self._unsent_grants.popleft()
            self._release_undelivered(session, grants)
        self.run_close_callbacks()

    def close_with_error(self, error: TqError) -> None:
        """Close it, and say why."""
        self.send_error(None, error)
        self.flush()
        self.close()

    def run_close_callbacks(self) -> None:
        """No request will be answered any more: tell whoever waits for this connection."""
        calls = list(self.on_close.values())
        self.on_close.clear()
        for call in calls:
            call()
