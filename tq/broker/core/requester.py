"""Who asks, and where the answers go: all that a handler of requests knows of the other end.

Behind it is a client's socket here, or one at another node (``connection.py``, ``relay.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from tq.broker.core.principal import Principal
from tq.errors import TqError
from tq.protocol.messages import HelloReply, Message


class Requester(Protocol):
    """
    Attributes:
        peer: where it is, for people.
        principal: who it is.
        is_local: it comes from this machine, in plain text.
        is_relayed: it is connected to another node, which looks for the leader by itself.
        on_close: what to call when it goes, by a key under which that is taken out again when it is moot.
    """

    peer: str
    principal: Principal
    is_local: bool
    is_relayed: bool
    on_close: dict[object, Callable[[], object]]

    @property
    def is_closed(self) -> bool:
        """Nobody is there any more."""
        ...

    @property
    def unsent_bytes(self) -> int:
        """Of answers that it has not taken yet."""
        ...

    def send(self, message: Message) -> bool:
        """A reply, or what it did not ask for. Never blocks and never fails. False: it
        is closed, and gets nothing any more."""
        ...

    def accept_hello(self, reply: HelloReply) -> None:
        """It may stay. Raises Backpressure: there is no room for it."""
        ...

    def send_error(self, rid: int | None, error: TqError) -> None: ...

    def close_with_error(self, error: TqError) -> None:
        """Part with it, and say why."""
        ...

    def send_events(self, subscription: int, events: bytes) -> None:
        """An ``Event`` whose rows are encoded already: many may get the same ones."""
        ...

    def send_items(self, reply: Message, items: Sequence[bytes]) -> None:
        """A reply that ends with an empty list, with these items in it. They are encoded already: to
        do that for many at once would stop the loop. Raises PayloadTooLarge: they are too many, and
        the request still waits for its answer."""
        ...

    def send_grants(self, rid: int, index: int, session: bytes, grants: list[Any]) -> None:
        """Reply to a claim; if that never leaves this node, the grants are released."""
        ...
