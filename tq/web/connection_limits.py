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

REQUEST_S: Final = limits.HELLO_TIMEOUT_MS / 1000
"""To say what one wants: at least so long, at most twice that."""
KEPT_S: Final = 620
"""For the next request. Balancers keep connections for a minute, those of Google for ten."""


class Visitor(H11Protocol):
    """waiting: all that have never asked, the oldest first. kept: all that were answered, and may ask again."""

    def __init__(
        self, waiting: dict[Visitor, None], kept: dict[Visitor, None], *arguments: Any, **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._waiting = waiting
        self._kept = kept

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        if len(self._waiting) >= limits.KNOCKS_MAX:
            oldest = next(iter(self._waiting))
            del self._waiting[oldest]
            oldest.transport.abort()
        self._waiting[self] = None
        self._look_later()

    def connection_lost(self, exc: Exception | None) -> None:
        self._next_look.cancel()
        self._waiting.pop(self, None)
        self._kept.pop(self, None)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._kept.pop(self, None)
        super().data_received(data)
        if self.cycle is not None:
            self._waiting.pop(self, None)

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self.timeout_keep_alive_task is None or self.conn.trailing_data[0]:
            return  # the next request has begun
        if len(self._kept) >= limits.KNOCKS_MAX:
            oldest = next(iter(self._kept))
            del self._kept[oldest]
            oldest.timeout_keep_alive_handler()
        self._kept[self] = None

    @property
    def _owes(self) -> bool:
        """It has to say what it wants."""
        return (self.cycle is None or self.cycle.response_complete) and self not in self._kept

    def _look_later(self) -> None:
        self._next_look = self.loop.call_later(REQUEST_S, self._look, self.cycle if self._owes else self)

    def _look(self, before: object) -> None:
        """before: the last request, if the next one was owed then."""
        if before is self.cycle and self._owes:
            self.transport.abort()
        else:
            self._look_later()


def new_protocol() -> Any:
    """For one server of uvicorn: in place of the class that it calls for each connection."""
    return partial(Visitor, {}, {})
