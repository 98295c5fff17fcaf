"""The broker at the other end, for all who ask it: HELLO, what its bytes say, and how long it may be silent. No I/O."""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterator, Sequence
from typing import Any, Final

from tq.errors import ProtocolError, from_wire
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, ClientConnection, ConnectionClosed

CONNECT_TIMEOUT_MS: Final = 5_000  # to get a connection
HELLO_REPLY_TIMEOUT_MS: Final = 5_000  # to get the answer to HELLO
HELLO_RID: Final = 0
NODES: Final = "nodes"  # a feature of clients: they take the message of that name
ALONE: Final = "alone"  # one of brokers: this node is the only one that votes
REMOVED: Final = "removed"  # a broker feature: this node was removed from its cluster and rejects every request
RESTORED: Final = "restored"  # a broker feature: this node's cluster was created by `tq restore`
RESTORED_INDEX_MIN: Final = 10**15
"""A restored log starts at the Unix time in microseconds (``broker/offline/restore.py``). No other log gets this
far."""
FINGERPRINT: Final = "cluster_fingerprint"  # in the detail of the error for a HELLO without a required API key
PING_AFTER_MS: Final = 5_000  # silence after which a broker that owes an answer is asked (PING)
IDLE_PING_AFTER_MS: Final = 60_000  # the same of one that owes nothing: its end of the connection must not be closed
LONG_IDLE_MS: Final = 10_000  # behind such a pause, the connection may be forgotten on the way: by a NAT, a balancer
RESUMED_PING_AFTER_MS: Final = 500  # as QUIET_MS, behind a pause
LATE_POLL_MS: Final = 100  # a look so much behind its time
PING_TIMEOUT_FACTOR: Final = 2  # it is dead when it is silent for so many times as long after that


class ConnectionLost(Exception):
    """The connection is over; the message says why. error: the peer broke the protocol."""

    def __init__(self, why: str, error: ProtocolError | None = None) -> None:
        super().__init__(why)
        self.error = error


def build_hello(name: str, auth: list[str] | None = None, features: Sequence[str] = ()) -> m.Hello:
    """The first thing to say on a connection. auth: who one is."""
    return m.Hello(HELLO_RID, m.PROTOCOL_VERSION, m.PROTOCOL_VERSION, name, list(features), auth)


def fingerprint(cluster_id: bytes) -> str:
    """Return a value by which a client that knows ``cluster_id`` recognizes the cluster. It does not reveal the ID."""
    return hashlib.sha256(cluster_id).hexdigest()[:32]


def expect_hello_reply(message: m.Message) -> m.HelloReply:
    """What came in answer. Raises Lost, or the broker's refusal."""
    if isinstance(message, m.ErrorReply):
        raise from_wire(message.error)
    if not isinstance(message, m.HelloReply):
        raise ConnectionLost("the broker is shutting down")
    return message


def to_request_id(number: int) -> int:
    """A request id for the number of a request; never HELLO_RID."""
    return number % 0xFFFFFFFF + 1


def receive_messages(connection: ClientConnection, data: bytes) -> Iterator[Any]:
    """The messages that are complete with these bytes, which are empty at the end of the stream. Raises Lost."""
    try:
        connection.receive_data(data)
        while (event := connection.next_event()) is not NEED_DATA:
            if isinstance(event, ConnectionClosed):
                raise ConnectionLost("the broker closed the connection")
            yield event
    except ProtocolError as error:
        raise ConnectionLost(f"the server does not follow the tq protocol: {error.message}", error) from error


class Liveness(enum.Enum):
    ALIVE = "fine"
    NEEDS_PING = "ask"  # send PING
    DEAD = "dead"


class Keepalive:
    """Of a broker. One that keeps silent is asked whether it is there, and then given up."""

    def __init__(self, quiet_ms: int) -> None:
        """quiet_ms: QUIET_MS, or less where others can be asked instead."""
        self.ping_after_ms = quiet_ms
        self.silent_since_ms = 0
        self.ping_sent_ms: int | None = None
        self.is_after_long_idle = False

    def on_received(self, now_ms: int) -> None:
        """Something came, or the connection began."""
        self.silent_since_ms = now_ms
        self.ping_sent_ms = None
        self.is_after_long_idle = False

    def on_busy(self, now_ms: int) -> None:
        """It owes something from then on, and owed nothing before."""
        self.is_after_long_idle = now_ms - self.silent_since_ms >= LONG_IDLE_MS
        self.silent_since_ms = max(self.silent_since_ms, now_ms)

    @property
    def _interval_ms(self) -> int:
        return min(self.ping_after_ms, RESUMED_PING_AFTER_MS) if self.is_after_long_idle else self.ping_after_ms

    def next_deadline_ms(self, *, is_busy: bool = True) -> int:
        """When to ``look``, if it keeps silent."""
        if self.ping_sent_ms is not None:
            return self.ping_sent_ms + PING_TIMEOUT_FACTOR * self._interval_ms
        return self.silent_since_ms + (self._interval_ms if is_busy else IDLE_PING_AFTER_MS)

    def poll(self, now_ms: int, *, is_busy: bool = True) -> Liveness:
        if now_ms < self.next_deadline_ms(is_busy=is_busy):
            return Liveness.ALIVE
        if self.is_after_long_idle and now_ms - self.next_deadline_ms(is_busy=is_busy) > LATE_POLL_MS:
            self.is_after_long_idle = False  # this process was held, and has not listened: that asks for all patience
            return Liveness.ALIVE
        if self.ping_sent_ms is not None:
            return Liveness.DEAD
        self.ping_sent_ms = now_ms
        return Liveness.NEEDS_PING
