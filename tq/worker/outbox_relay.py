"""The worker's interface to an outbox relay. The relay belongs to ``tq.contrib.outbox``, which is a higher layer."""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import attrs


class OutboxReading(NamedTuple):
    """The number of rows that wait to be sent, the age of the oldest, and the number of rejected rows."""

    waiting: int
    oldest_s: float
    rejected: int


@attrs.define(eq=False)
class OutboxCheck:
    """A request to empty the outbox, which the relay's thread updates.

    Attributes:
        rows_left: None until the relay has sent all that it can. Then it is the number of rows that it had to skip.
        is_failing: Whether the relay's last attempt failed.
    """

    rows_left: int | None = None
    is_failing: bool = False


class OutboxRelay(Protocol):
    """A relay with its own thread and connections, whose failures never affect the worker's tasks."""

    reading: OutboxReading | None

    def start(self) -> object: ...

    def check_emptied(self) -> OutboxCheck: ...

    def close(self) -> None: ...


RelayFactory = Callable[[Any, dict[str, Any]], OutboxRelay | None]
"""Receives the loaded app and the arguments of a client for the worker's cluster, and returns the relay, if any."""
