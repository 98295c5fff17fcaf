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
from tq.broker.core.principal import ANYBODY
from tq.errors import DataDamaged, PayloadTooLarge, StorageFailed, TqError, to_wire
from tq.model import cbor
from tq.protocol import connection as protocol
from tq.protocol.connection import State
from tq.protocol.frames import HEAD_BYTES, encode_frame, head_of_frame
from tq.protocol.messages import ClaimReply, ErrorReply, Event, HelloReply, Message

WRITE_BYTES = limits.MIB
"""About how much is given to the kernel at once."""

SHARED_BYTES = 16 * limits.KIB
"""From there on all who get the same events hold the same bytes."""
REPLY_BYTES = 64 * limits.KIB
"""Of a reply, at most, besides its many items."""
_EVENT_HEAD = cbor.head_of_array(3)
_EMPTY_LIST = cbor.head_of_array(0)
_LIST_HEAD_BYTES = 5
_NOT_LAST = cbor.dumps(False)


class Way(Protocol):
    """``socket.socket`` is one."""

    def send(self, data: bytes | memoryview, /) -> int:
        """How much of it is taken now. Raises BlockingIOError: nothing; any other OSError: the other end is gone."""
        ...

    def close(self) -> object: ...


def _no_time() -> float:
    """For connections whose requests come one at a time."""
    return 0.0


class Connection:
    """An ``Asker``, at the end of a way."""

    def __init__(
        self, way: Way, peer: str, dirty: dict[Connection, None], undelivered: Callable[[bytes, list[Any]], None]
    ) -> None:
        self.peer = peer
        self.origin = peer  # the other end of its socket: ``peer`` may be who that one speaks for
        self.principal = ANYBODY  # until HELLO says more
        self.protocol = protocol.BrokerConnection()
        self.is_closed = False
        self.is_mute = False  # nothing can be said yet: the handshake of TLS has not ended
        self.is_local = False
        self.is_relayed = False  # its client is at another node
        self.has_asked = False  # for anything but to be here
        self.has_more = False  # requests that were read, and wait for the next turn
        self.now_s: Callable[[], float] = _no_time
        self.on_close: dict[object, Callable[[], object]] = {}
        self.wait_for_room: Callable[[Connection], None] | None = None
        self.closing: Callable[[], object] | None = None
        self.enter: Callable[[], object] | None = None  # when it is welcome; raises Backpressure
        self._way = way
        self._dirty = dirty
        self._undelivered = undelivered
        self._out: deque[bytes | memoryview] = deque()
        self._out_bytes = 0
        self._sent_bytes = 0  # in all
        self._grants: deque[tuple[int, bytes, list[Any]]] = deque()  # (sent_bytes when delivered, session, grants)

    # ---- out ---------------------------------------------------------------------------------------

    def send(self, message: Message) -> bool:
        """It leaves at the next ``flush``."""
        if self.is_closed:
            return False
        if self._out_bytes > limits.CONNECTION_OUT_BYTES_MAX:
            self.close()  # not only in ``flush``: what one entry answers may be many times the bound
            return False
        try:
            data = self.protocol.send(message)
        except PayloadTooLarge as error:
            # The request is owed an answer: what it asked for does not fit one frame.
            data = self.protocol.send(ErrorReply(message.rid, to_wire(error)))  # type: ignore[attr-defined]
        if not data:
            return False
        self._queue(data)
        return True

    def welcome(self, reply: HelloReply) -> None:
        if self.is_closed:
            return  # it left while its key was looked up
        if self.enter is not None:
            self.enter()
        self.send(reply)

    def send_error(self, rid: int | None, error: TqError) -> None:
        """Raises what ends this node: it is no answer. Whoever asked finds another
        node, or this one when it runs again."""
        if isinstance(error, DataDamaged | StorageFailed):
            raise error
        if not self.is_mute:  # strangers come in thousands, and each word costs
            self.send(ErrorReply(rid, to_wire(error)))

    def send_events(self, subscription: int, events: bytes) -> None:
        if self.protocol.state in (State.OPEN, State.LEAVING) and not self.is_closed:
            head = _EVENT_HEAD + cbor.dumps(subscription)
            if len(events) < SHARED_BYTES:
                self._queue(encode_frame(Event.TYPE, b"".join((head, events, _NOT_LAST))))
            else:
                self._queue(head_of_frame(Event.TYPE, len(head) + len(events) + len(_NOT_LAST)) + head)
                self._queue(events)
                self._queue(_NOT_LAST)

    def send_items(self, reply: Message, items: Sequence[bytes]) -> None:
        size = sum(map(len, items)) + _LIST_HEAD_BYTES
        if size > limits.FRAME_BYTES_MAX - REPLY_BYTES:
            raise PayloadTooLarge(
                f"the response is too large: it needs more than {size:,} bytes, and a message is limited to "
                f"{limits.FRAME_BYTES_MAX:,} bytes. Request fewer items",
                detail={"field": "frame", "value": size, "bound": limits.FRAME_BYTES_MAX},
            )
        if not self.is_closed and (data := self.protocol.send(reply)):
            assert data[-1:] == _EMPTY_LIST, f"{type(reply).__name__} does not end with an empty list"
            head = b"\x9a" + len(items).to_bytes(4, "big")
            self._queue(encode_frame(reply.TYPE, b"".join((data[HEAD_BYTES:-1], head, *items))))

    def send_grants(self, rid: int, index: int, session: bytes, grants: list[Any]) -> None:
        is_queued = self.send(ClaimReply(rid, index, grants))
        if grants and is_queued:
            self._grants.append((self._sent_bytes + self._out_bytes, session, grants))
        elif grants:
            self._undelivered(session, grants)

    def _queue(self, data: bytes) -> None:
        self._out.append(data)
        self._out_bytes += len(data)
        self._dirty[self] = None

    def flush(self) -> None:
        """Hand to the kernel what it takes now. Closes the connection if the peer is gone or too slow."""
        if self.is_closed:
            return
        while self._out:
            data = self._next_write()
            try:
                sent = self._way.send(data)
            except (BlockingIOError, InterruptedError):
                sent = 0
            except OSError:
                self.close()
                return
            self._sent_bytes += sent
            self._out_bytes -= sent
            if sent < len(data):
                self._out.appendleft(memoryview(data)[sent:])  # else each try would copy the rest
                break
        while self._grants and self._grants[0][0] <= self._sent_bytes:
            self._grants.popleft()
        if self._out_bytes > limits.CONNECTION_OUT_BYTES_MAX:
            self.close()
        elif self._out and self.wait_for_room is not None:
            self.wait_for_room(self)

    def _next_write(self) -> bytes | memoryview:
        """Small messages together, so that a thousand replies cost one system call; but not all that a slow reader has
        left, or each try would copy it."""
        data = self._out.popleft()
        if not self._out or len(data) >= WRITE_BYTES:
            return data
        parts = [data]
        size = len(data)
        while self._out and size < WRITE_BYTES:
            parts.append(self._out.popleft())
            size += len(parts[-1])
        return b"".join(parts)

    @property
    def out_bytes(self) -> int:
        return self._out_bytes

    # ---- the end -----------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the way, release undelivered grants, tell whoever waits for this connection. Idempotent."""
        if self.is_closed:
            return
        self.is_closed = True
        self._dirty.pop(self, None)
        if self.closing is not None:
            self.closing()
        self._way.close()
        self._out.clear()
        self._out_bytes = 0
        while self._grants:
            _at, session, grants = self._grants.popleft()
            self._undelivered(session, grants)
        self.forget()

    def end(self, error: TqError) -> None:
        """Close it, and say why."""
        self.send_error(None, error)
        self.flush()
        self.close()

    def forget(self) -> None:
        """No request will be answered any more: tell whoever waits for this connection."""
        calls = list(self.on_close.values())
        self.on_close.clear()
        for call in calls:
            call()
