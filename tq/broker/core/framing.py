"""Decodes the bytes that a connection has received into requests, and passes them to the broker."""

from typing import Protocol

from tq import limits
from tq.broker.core.connection import Connection
from tq.protocol.connection import NEED_DATA, ConnectionClosed, RejectedRequest
from tq.protocol.messages import Hello, Message, Ping

READ_PAUSE_BYTES = 8 * limits.MIB
"""While a client has more unread output than this, its requests are not processed."""
TURN_S = 0.01
"""How long one connection's requests are processed before other connections get a turn."""
KEEPALIVE_MESSAGES = frozenset({Hello, Ping})
"""The requests that do not protect a connection from eviction (``server/connection_limits.py``)."""


class RequestHandler(Protocol):
    """The part of ``Broker`` that this module uses."""

    def handle_request(self, connection: Connection, message: Message) -> None: ...
    def flush(self) -> None: ...


def receive_data(broker: RequestHandler, connection: Connection, data: bytes) -> bool:
    """Buffer received bytes and handle the complete requests.

    Empty ``data`` means that the client has closed the connection. Return False once that end of the stream is reached.
    """
    connection.protocol.receive_data(data)
    return handle_buffered_requests(broker, connection)


def handle_buffered_requests(broker: RequestHandler, connection: Connection) -> bool:
    """Handle the complete requests in a connection's input buffer. Return False at the end of the stream.

    A few bytes of requests can ask for gigabytes of output or minutes of work, so this returns early in three cases:

    - The client has more than ``READ_PAUSE_BYTES`` of unread output. Call this again when that output is written.
    - The requests have taken ``TURN_S`` seconds. ``has_buffered_requests`` is then set. Call this again after other
      connections have been served.
    - The connection was paused. ``has_buffered_requests`` is then set too. Call this again when it is resumed.
    """
    protocol, deadline_s = connection.protocol, 0.0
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
            broker.flush()  # Send the reason, if the broker is closing the connection.
            return False
        if isinstance(event, RejectedRequest):
            connection.send_error(event.rid, event.error)
            continue
        # At the connection limit, the broker evicts connections that have sent nothing but HELLO and PING.
        if not connection.has_sent_request:
            connection.has_sent_request = event.__class__ not in KEEPALIVE_MESSAGES
        broker.handle_request(connection, event)
        now_s = connection.now_s()
        # The time limit starts after the first request.
        deadline_s = deadline_s or now_s + TURN_S
        if now_s > deadline_s or connection.is_paused:
            connection.has_buffered_requests = True
            break
    broker.flush()
    return True
