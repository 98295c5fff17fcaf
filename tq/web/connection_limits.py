"""Limits the number and the lifetime of connections to ``tq web`` that send no request, as a broker's listeners do.

Uvicorn closes a connection that is idle after a response, but it waits forever for a first request and for the rest of
an incomplete one. This module adds those timeouts. It also gives an oversized request head a status.

A connection that has received a response may belong to a load balancer, which reuses it for other clients. The balancer
must be the side that closes it. Otherwise a request occasionally races with the close, and its client gets a 502 error.
"""

from typing import Any, Final

from uvicorn.protocols.http.h11_impl import STATUS_PHRASES, H11Protocol

from tq import limits
from tq.errors import InvalidRequest
from tq.web.api.openapi import PROBLEM_TYPE
from tq.web.api.responses import build_problem, dumps

REQUEST_TIMEOUT_S: Final = limits.HELLO_TIMEOUT_MS / 1000
"""The time allowed for sending a request. It is checked periodically, so up to twice this time may pass."""
HEAD_BYTES_MAX: Final = 16 * limits.KIB
"""The size beyond which h11 rejects a request line and headers that are still incomplete."""


class UrlTooLong(InvalidRequest):
    status = 414


class HeadersTooLarge(InvalidRequest):
    status = 431


class LimitedHttpProtocol(H11Protocol):
    """Uvicorn's HTTP protocol for one connection, with a request timeout and limits on unused connections.

    All connections of a server share two ordered sets, oldest first: the new connections, which have not sent a request
    yet, and the idle connections, which are between two requests.
    """

    def __init__(
        self,
        new_connections: dict[LimitedHttpProtocol, None],
        idle_connections: dict[LimitedHttpProtocol, None],
        *arguments: Any,
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        self._new_connections = new_connections
        self._idle_connections = idle_connections
        self._is_discarding = False

    def connection_made(self, transport: Any) -> None:
        """Start the request timeout. If too many connections have not sent a request yet, abort the oldest of them."""
        super().connection_made(transport)
        # The limit is the one that a broker applies to connections that have not completed their handshake.
        if len(self._new_connections) >= limits.HANDSHAKES_MAX:
            oldest = next(iter(self._new_connections))
            del self._new_connections[oldest]
            oldest.transport.abort()
        self._new_connections[self] = None
        self._schedule_timeout_check()

    def connection_lost(self, exc: Exception | None) -> None:
        self._timeout_check.cancel()
        self._new_connections.pop(self, None)
        self._idle_connections.pop(self, None)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Stop counting the connection as idle, and also as new once Uvicorn has parsed a request and set ``cycle``."""
        if self._is_discarding:
            return
        self._idle_connections.pop(self, None)
        super().data_received(data)
        if self.cycle is not None:
            self._new_connections.pop(self, None)

    def send_400_response(self, msg: str) -> None:
        """Reject a request that cannot be parsed. An oversized URL or header gets its own status.

        Closing a socket with unread data resets the connection, and the client loses the response. The rest of an
        oversized request is therefore discarded until the client closes the connection or the request timeout ends.
        """
        head, _is_closed = self.conn.trailing_data
        if len(head) <= HEAD_BYTES_MAX or not self.is_request_due:
            super().send_400_response(msg)
            return
        is_url = b"\n" not in head[:HEAD_BYTES_MAX]
        error_class, subject = (UrlTooLong, "URL exceeds") if is_url else (HeadersTooLarge, "headers exceed")
        status, problem = build_problem(
            error_class(f"the request's {subject} the limit of {HEAD_BYTES_MAX:,} bytes. Send large values in the body")
        )
        body = dumps(problem)
        lines = [
            f"HTTP/1.1 {status} {STATUS_PHRASES[status].decode()}",
            f"content-type: {PROBLEM_TYPE}",
            f"content-length: {len(body)}",
            "connection: close",
        ]
        self.transport.write("\r\n".join([*lines, "", ""]).encode() + body)
        self._is_discarding = True

    def on_response_complete(self) -> None:
        """Count the connection as idle until its next request. If too many are idle, close the oldest of them."""
        super().on_response_complete()
        # The next request has already started if Uvicorn has set no keep-alive timer, or has bytes left to parse.
        unparsed_bytes, _is_closed = self.conn.trailing_data
        if self.timeout_keep_alive_task is None or unparsed_bytes:
            return
        if len(self._idle_connections) >= limits.HANDSHAKES_MAX:
            oldest = next(iter(self._idle_connections))
            del self._idle_connections[oldest]
            oldest.timeout_keep_alive_handler()
        self._idle_connections[self] = None

    @property
    def is_request_due(self) -> bool:
        """Whether the server is waiting for the client to send or complete a request.

        ``cycle`` is Uvicorn's object for the latest request, or None before the first one. A connection that is idle
        between requests does not count, because Uvicorn's keep-alive timeout applies to it.
        """
        return (self.cycle is None or self.cycle.response_complete) and self not in self._idle_connections

    def _schedule_timeout_check(self) -> None:
        """Schedule a check that aborts the connection if the client has still not sent its next request by then.

        Uvicorn creates a new ``cycle`` object for each request, so an unchanged ``cycle`` means that no new request has
        arrived. If the server is not waiting for a request now, the check must not abort. It then receives ``self`` as
        a sentinel that matches no cycle.
        """
        self._timeout_check = self.loop.call_later(
            REQUEST_TIMEOUT_S, self._check_timeout, self.cycle if self.is_request_due else self
        )

    def _check_timeout(self, previous_cycle: object) -> None:
        """Abort the connection if the server has been waiting for the same request since the previous check.

        Uvicorn creates a new ``cycle`` object for each request, and ``previous_cycle`` is the one from the previous
        check. It is a sentinel that matches no cycle if the server was not waiting for a request then.
        """
        if previous_cycle is self.cycle and self.is_request_due:
            self.transport.abort()
        else:
            self._schedule_timeout_check()
