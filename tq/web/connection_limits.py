"""Connections to ``tq web`` that ask for nothing: they have a bound in time and in
number, as at the other ports of a broker.

Uvicorn gives up who is quiet after an answer, but waits for ever for a first request, or for the rest of one. Who was
answered may be a balancer, which sends the next request of anybody by the same connection: it must be the one that
ends it, or now and then a request meets the end and somebody reads "502".
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from uvicorn.protocols.http.h11_impl import H11Protocol

from tq import limits

REQUEST_TIMEOUT_S: Final = limits.HELLO_TIMEOUT_MS / 1000
"""To say what one wants: at least so long, at most twice that."""
KEEP_ALIVE_S: Final = 620
"""For the next request. Balancers keep connections for a minute, those of Google for ten."""


class LimitedHttpProtocol(H11Protocol):
    """waiting: all that have never asked, the oldest first. kept: all that were answered, and may ask again."""

    def __init__(
        self,
        waiting: dict[LimitedHttpProtocol, None],
        kept: dict[LimitedHttpProtocol, None],
        *arguments: Any,
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        self._new_connections = waiting
        self._idle_connections = kept

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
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
        self._idle_connections.pop(self, None)
        super().data_received(data)
        if self.cycle is not None:
            self._new_connections.pop(self, None)

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self.timeout_keep_alive_task is None or self.conn.trailing_data[0]:
            return  # the next request has begun
        if len(self._idle_connections) >= limits.HANDSHAKES_MAX:
            oldest = next(iter(self._idle_connections))
            del self._idle_connections[oldest]
            oldest.timeout_keep_alive_handler()
        self._idle_connections[self] = None

    @property
    def _is_request_due(self) -> bool:
        """It has to say what it wants."""
        return (self.cycle is None or self.cycle.response_complete) and self not in self._idle_connections

    def _schedule_timeout_check(self) -> None:
        self._timeout_check = self.loop.call_later(
            REQUEST_TIMEOUT_S, self._check_timeout, self.cycle if self._is_request_due else self
        )

    def _check_timeout(self, before: object) -> None:
        """before: the last request, if the next one was owed then."""
        if before is self.cycle and self._is_request_due:
            self.transport.abort()
        else:
            self._schedule_timeout_check()


def create_protocol_factory() -> Any:
    """For one server of uvicorn: in place of the class that it calls for each connection."""
    return partial(LimitedHttpProtocol, {}, {})
