"""A minimal implementation of the ``Requester`` protocol."""

from collections.abc import Callable, Sequence
from typing import Any

from tq.broker.core.principal import UNRESTRICTED
from tq.errors import TqError, to_wire
from tq.model import cbor
from tq.protocol import messages as m


class Plain:
    """A requester that stores its responses as messages."""

    def __init__(self) -> None:
        self.peer = "a test"
        self.principal = UNRESTRICTED
        self.is_relayed = False
        self.is_closed = False
        self.unsent_bytes = 0
        self.on_close: dict[object, Callable[[], object]] = {}
        self.received: list[Any] = []

    def send(self, message: m.Message) -> bool:
        self.received.append(message)
        return True

    def accept_hello(self, reply: m.HelloReply) -> None:
        self.send(reply)

    def send_error(self, rid: int | None, error: TqError) -> None:
        self.send(m.ErrorReply(rid, to_wire(error)))

    def end(self, error: TqError) -> None:
        self.send_error(None, error)

    def send_events(self, subscription: int, events: bytes) -> None:
        self.send(m.Event(subscription, cbor.loads(events)))

    def send_items(self, reply: m.Message, items: Sequence[bytes]) -> None:
        self.send(reply)

    def send_grants(self, rid: int, index: int, session: bytes, grants: list[Any], *details: list[int] | None) -> None:
        self.send(m.ClaimReply(rid, index, grants, *details))
