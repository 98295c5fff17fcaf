"""The broker at the other end, for all who ask it: HELLO, what its bytes say, and how long it may be silent. No I/O."""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterator, Sequence
from typing import Any, Final

from tq.errors import ProtocolError, from_wire
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, ClientConnection, ConnectionClosed

CONNECT_MS: Final = 5_000  # to get a connection
HELLO_MS: Final = 5_000  # to get the answer to HELLO
HELLO_RID: Final = 0
NODES: Final = "nodes"  # a feature of clients: they take the message of that name
ALONE: Final = "alone"  # one of brokers: this node is the only one that votes
REMOVED: Final = "removed"  # a broker feature: this node was removed from its cluster and rejects every request
RESTORED: Final = "restored"  # a broker feature: this node's cluster was created by `tq restore`
RESTORED_INDEX_MIN: Final = 10**15
"""A restored log starts at the Unix time in microseconds (``broker/offline/restore.py``). No other log gets this
far."""
FINGERPRINT: Final = "cluster_fingerprint"  # in the detail of the error for a HELLO without a required API key
QUIET_MS: Final = 5_000  # silence after which a broker that owes an answer is asked (PING)
QUIET_IDLE_MS: Final = 60_000  # the same of one that owes nothing: its end of the connection must not be closed
PAUSE_MS: Final = 10_000  # behind such a pause, the connection may be forgotten on the way: by a NAT, a balancer
QUIET_PAUSED_MS: Final = 500  # as QUIET_MS, behind a pause
LATE_MS: Final = 100  # a look so much behind its time
DEAD_QUIETS: Final = 2  # it is dead when it is silent for so many times as long after that


class Lost(Exception):
    """The connection is over; the message says why. error: the peer broke the protocol."""

    def __init__(self, why: str, error: ProtocolError | None = None) -> None:
        super().__init__(why)
        self.error = error


def hello(name: str, auth: list[str] | None = None, features: Sequence[str] = ()) -> m.Hello:
    """The first thing to say on a connection. auth: who one is."""
    return m.Hello(HELLO_RID, m.PROTOCOL_VERSION, m.PROTOCOL_VERSION, name, list(features), auth)


def fingerprint(cluster_id: bytes) -> str:
    """Return a value by which a client that knows ``cluster_id`` recognizes the cluster. It does not reveal the ID."""
    return hashlib.sha256(cluster_id).hexdigest()[:32]


def greeted(message: m.Message) -> m.HelloReply:
    """What came in answer. Raises Lost, or the broker's refusal."""
    if isinstance(message, m.ErrorReply):
        raise from_wire(message.error)
    if not isinstance(message, m.HelloReply):
        raise Lost("the broker is shutting down")
    return message


def rid_of(number: int) -> int:
    """A request id for the number of a request; never HELLO_RID."""
    return number % 0xFFFFFFFF + 1


def heard(connection: ClientConnection, data: bytes) -> Iterator[Any]:
    """The messages that are complete with these bytes, which are empty at the end of the stream. Raises Lost."""
    try:
        connection.receive_data(data)
        while (event := connection.next_event()) is not NEED_DATA:
            if isinstance(event, ConnectionClosed):
                raise Lost("the broker closed the connection")
            yield event
    except ProtocolError as error:
        raise Lost(f"the server does not follow the tq protocol: {error.message}", error) from error


class Life(enum.Enum):
    FINE = "fine"
    ASK = "ask"  # send PING
    DEAD = "dead"


class Silence:
    """Of a broker. One that keeps silent is asked whether it is there, and then given up."""

    def __init__(self, quiet_ms: int) -> None:
        """quiet_ms: QUIET_MS, or less where others can be asked instead."""
        self.quiet_ms = quiet_ms
        self.since_ms = 0
        self.asked_ms: int | None = None
        self.is_behind_pause = False

    def ends(self, now_ms: int) -> None:
        """Something came, or the connection began."""
        self.since_ms = now_ms
        self.asked_ms = None
        self.is_behind_pause = False

    def begins(self, now_ms: int) -> None:
        """It owes something from then on, and owed nothing before."""
        self.is_behind_pause = now_ms - self.since_ms >= PAUSE_MS
        self.since_ms = max(self.since_ms, now_ms)

    @property
    def _patience_ms(self) -> int:
        return min(self.quiet_ms, QUIET_PAUSED_MS) if self.is_behind_pause else self.quiet_ms

    def until_ms(self, *, owes: bool = True) -> int:
        """When to ``look``, if it keeps silent."""
        if self.asked_ms is not None:
            return self.asked_ms + DEAD_QUIETS * self._patience_ms
        return self.since_ms + (self._patience_ms if owes else QUIET_IDLE_MS)

    def look(self, now_ms: int, *, owes: bool = True) -> Life:
        if now_ms < self.until_ms(owes=owes):
            return Life.FINE
        if self.is_behind_pause and now_ms - self.until_ms(owes=owes) > LATE_MS:
            self.is_behind_pause = False  # this process was held, and has not listened: that asks for all patience
            return Life.FINE
        if self.asked_ms is not None:
            return Life.DEAD
        self.asked_ms = now_ms
        return Life.ASK
