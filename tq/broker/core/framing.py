"""From bytes that a connection has received to requests that the broker was asked."""

from __future__ import annotations

from typing import Protocol

from tq import limits
from tq.broker.core.connection import Connection
from tq.protocol.connection import NEED_DATA, ConnectionClosed, RejectedRequest
from tq.protocol.messages import Hello, Message, Ping

READ_PAUSE_BYTES = 8 * limits.MIB
"""With more than this unread, no further requests are read from the peer."""
TURN_S = 0.01
"""So long requests of one connection are answered before others have their turn."""
KEEPALIVE_MESSAGES = frozenset({Hello, Ping})
"""Whoever has said no more is not waited for when others come (``tq.broker.server.connection_limits``)."""


class RequestHandler(Protocol):
    """What is needed of ``tq.broker.broker.Broker``."""

    def handle_request(self, connection: Connection, message: Message) -> None: ...
    def flush(self) -> None: ...


def receive_data(broker: RequestHandler, connection: Connection, data: bytes) -> bool:
    """Take what came, answer what can be answered. False at the end of the stream, which is empty data."""
    connection.protocol.receive_data(data)
    return handle_buffered_requests(broker, connection)


def handle_buffered_requests(broker: RequestHandler, connection: Connection) -> bool:
    """Answer what was read. False at the end of the stream.

    A few bytes of requests may ask for gigabytes, or for minutes. So it returns with more than READ_PAUSE_BYTES unread
    by the peer, and is to be called again when they are written; or after TURN_S, with ``has_more``, and is to be
    called again at the next turn.
    """
    protocol, until_s = connection.protocol, 0.0
    connection.has_buffered_requests = False
    while True:
        if connection.unsent_bytes > READ_PAUSE_BYTES:
            broker.flush()
            if connection.is_closed or connection.unsent_bytes > READ_PAUSE_BYTES:
                return True
        event = protocol.next_event()
        if event is NEED_DATA:
            break
        if isinstance(event, ConnectionClosed):
            broker.flush()  # why it ends, if that was our decision
            return False
        if isinstance(event, RejectedRequest):
            connection.send_error(event.rid, event.error)
            continue
        if not connection.has_sent_request:
            connection.has_sent_request = event.__class__ not in KEEPALIVE_MESSAGES
        broker.handle_request(connection, event)
        now_s = connection.now_s()
        until_s = until_s or now_s + TURN_S
        if now_s > until_s:
            connection.has_buffered_requests = True
            break
    broker.flush()
    return True
