"""The client's side of a broker connection, without I/O: HELLO, decoding and keepalives."""

import enum
import hashlib
from collections.abc import Iterator, Sequence
from typing import Any, Final

from tq.errors import ProtocolError, from_wire
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, ClientConnection, ConnectionClosed

Address = tuple[str, int]
"""A host and port. A Unix socket is ``("unix:PATH", 0)``."""

CONNECT_TIMEOUT_MS: Final = 5_000
HELLO_REPLY_TIMEOUT_MS: Final = 5_000
HELLO_RID: Final = 0
UNUSED_CLAIM_SEQ: Final = (1 << 63) - 1
NODES: Final = "nodes"  # a client feature: the client accepts the NODES message
MOVES: Final = "moves"  # a client feature: the client accepts the FORWARDED message, and may move to the leader
RECEIVING: Final = "receiving"  # a client feature: the client accepts the RECEIVING message
LEADER: Final = "leader"  # a broker feature: this node is the leader, and has room for clients that move to it
ALONE: Final = "alone"  # a broker feature: this node is the only voter
REMOVED: Final = "removed"  # a broker feature: this node was removed from its cluster and rejects every request
RESTORED: Final = "restored"  # a broker feature: this node's cluster was created by `tq restore`
RESTORED_INDEX_MIN: Final = 10**15
"""A restored log starts at the Unix time in microseconds (``broker/offline/restore.py``). No other log gets this
far."""
FINGERPRINT: Final = "cluster_fingerprint"  # in the detail of the error for a HELLO without a required API key
PING_AFTER_MS: Final = 5_000  # the silence after which a broker with requests in flight is pinged
IDLE_PING_AFTER_MS: Final = 60_000  # the same without requests, so that the broker does not close the connection
POLLING_PING_AFTER_MS: Final = 2_000  # the least time between pings while only long polls are in flight
PATIENCE_MS: Final = 30_000  # how long a longer silence is tolerated after a broker was abandoned
LONG_IDLE_MS: Final = 10_000  # after this idle time, a NAT or load balancer may have dropped the connection
RESUMED_PING_AFTER_MS: Final = 500  # replaces PING_AFTER_MS after a long idle time
LATE_POLL_MS: Final = 100  # a poll that is this late suggests that the process was paused
PING_TIMEOUT_FACTOR: Final = 2  # a ping times out after this many ping intervals


class ConnectionLost(Exception):
    """The connection has ended, for the reason in the message. ``error`` is set if the broker violated the protocol."""

    def __init__(self, reason: str, error: ProtocolError | None = None) -> None:
        super().__init__(reason)
        self.error = error


def build_hello(name: str, auth: list[str] | None = None, features: Sequence[str] = ()) -> m.Hello:
    """Return the HELLO request that starts a connection. ``auth`` holds the credentials."""
    # The two versions are the lowest and the highest protocol version that this client supports.
    return m.Hello(HELLO_RID, m.PROTOCOL_VERSION, m.PROTOCOL_VERSION, name, list(features), auth)


def build_claim_recall(rid: int, claim_rid: int, session: bytes) -> m.GiveUp:
    """Return the request that makes the broker respond to a waiting claim now.

    A claim must have its reply before a move. Otherwise, the follower could forward it after the worker's next claim,
    and its tasks would be sent to a closed connection. The request uses an unused sequence number, so the broker
    releases nothing if it has already answered the claim with tasks.
    """
    return m.GiveUp(rid, claim_rid, [session, UNUSED_CLAIM_SEQ])


def fingerprint(cluster_id: bytes) -> str:
    """Return a hash of ``cluster_id``, by which a client that knows the ID can recognize the cluster.

    The ID cannot be recovered from the hash.
    """
    return hashlib.sha256(cluster_id).hexdigest()[:32]


def expect_hello_reply(message: m.Message) -> m.HelloReply:
    """Return the broker's first message if it is the reply to HELLO.

    An error reply is raised as its exception. The only other message that a broker may send first is its shutdown
    notice, which raises ConnectionLost.
    """
    if isinstance(message, m.ErrorReply):
        raise from_wire(message.error)
    if not isinstance(message, m.HelloReply):
        raise ConnectionLost("the broker is shutting down")
    return message


def to_request_id(number: int) -> int:
    """Map a request counter to a request ID from 1 to ``2**32 - 1``. The ID 0 is reserved for the HELLO request."""
    return number % 0xFFFFFFFF + 1


def receive_messages(connection: ClientConnection, data: bytes) -> Iterator[Any]:
    """Yield the messages that ``data`` completes. Empty data means the end of the stream. Raises ConnectionLost."""
    try:
        connection.receive_data(data)
        while (event := connection.next_event()) is not NEED_DATA:
            if isinstance(event, ConnectionClosed):
                raise ConnectionLost("the broker closed the connection")
            yield event
    except ProtocolError as error:
        raise ConnectionLost(f"the server does not follow the tq protocol: {error.message}", error) from error


class Liveness(enum.Enum):
    """The result of a keepalive check."""

    ALIVE = "fine"
    NEEDS_PING = "ask"
    DEAD = "dead"


class Keepalive:
    """Detects an unresponsive broker, by pinging it after a period of silence and timing the response.

    A connection is alive while its bytes move. Any received bytes end the silence, even if they complete no message. A
    ping would wait behind a large request, so the broker itself reports that such a request is arriving (RECEIVING).

    Watching the socket's output drain was rejected. A kernel or a proxy accepts megabytes immediately and sends them
    for minutes, and the kernel of a frozen broker keeps acknowledging bytes.
    """

    def __init__(self, ping_after_ms: int) -> None:
        """``ping_after_ms`` is how long a broker that owes a reply may stay silent before it is pinged."""
        self.ping_after_ms = self.initial_ping_after_ms = ping_after_ms
        self._patient_until_ms = 0
        self.is_polling = False  # Whether only long polls are in flight, so that silence is expected.
        self.silent_since_ms = 0  # When data last arrived, or when the broker began to owe a reply if that is later.
        self.ping_sent_ms: int | None = None  # When the unanswered ping was sent, if there is one.
        # Whether the pending request is the first after a long idle time. A NAT or load balancer may have dropped the
        # connection meanwhile, so the timeouts are shorter.
        self.is_after_long_idle = False
        # The total time during which a message was partly transferred, in either direction. Requests do not age then.
        self.transfer_ms = 0
        self._transferred_at_ms: int | None = None  # The end of the latest period in `transfer_ms`.
        self._partial_since_ms: int | None = None  # When data last arrived, if it ended inside a message.

    def on_received(self, now_ms: int) -> None:
        """Record that data arrived or that the connection was opened."""
        if self._partial_since_ms is not None:
            self.on_transfer(now_ms - self._partial_since_ms, now_ms)
            self._partial_since_ms = None
        self.silent_since_ms = now_ms
        self.ping_sent_ms = None
        self.is_after_long_idle = False
        if now_ms >= self._patient_until_ms:
            self.ping_after_ms = self.initial_ping_after_ms

    def on_partial_message(self, now_ms: int) -> None:
        """Record that data arrived and ended inside a message."""
        self.on_received(now_ms)
        self._partial_since_ms = now_ms

    def on_transfer(self, elapsed_ms: int, now_ms: int) -> None:
        """Record that a message was partly transferred during the last ``elapsed_ms``."""
        if self._transferred_at_ms is not None:  # An upload and a download can overlap.
            elapsed_ms = min(elapsed_ms, now_ms - self._transferred_at_ms)
        self.transfer_ms += elapsed_ms
        if now_ms < self._patient_until_ms:  # A congested link may stall this transfer as it did the previous one.
            self._patient_until_ms += elapsed_ms
        self._transferred_at_ms = now_ms

    def on_disconnected(self) -> None:
        self._partial_since_ms = None

    def has_transferred_since(self, since_ms: int) -> bool:
        """Return whether a partly transferred message has advanced since this time. This method is thread-safe."""
        return self._transferred_at_ms is not None and self._transferred_at_ms >= since_ms

    def on_abandoned(self, now_ms: int) -> None:
        """Tolerate twice the silence for a while. The broker may only be busy, and each resend adds to its load."""
        self.ping_after_ms = min(2 * self.ping_after_ms, PING_AFTER_MS)
        self._patient_until_ms = now_ms + PATIENCE_MS

    def fit_timeout(self, timeout_ms: int) -> None:
        """Shorten the tolerated silence, so that a request keeps half of its timeout for another broker.

        The first doubling stays, because requests with short timeouts would otherwise multiply an overload.
        """
        fitting_ms = timeout_ms // 2 // (1 + PING_TIMEOUT_FACTOR)
        self.ping_after_ms = min(self.ping_after_ms, max(fitting_ms, 2 * self.initial_ping_after_ms))

    def on_busy(self, now_ms: int) -> None:
        """Record that a request was sent while no reply was due, so that the broker's silence counts from now.

        ``now_ms`` is when the request was created, which can precede the last data received.
        """
        self.is_polling = False
        self.is_after_long_idle = now_ms - self.silent_since_ms >= LONG_IDLE_MS
        self.silent_since_ms = max(self.silent_since_ms, now_ms)

    @property
    def _interval_ms(self) -> int:
        return min(self.ping_after_ms, RESUMED_PING_AFTER_MS) if self.is_after_long_idle else self.ping_after_ms

    def next_deadline_ms(self, *, is_busy: bool = True) -> int:
        """Return when to call ``poll`` if nothing arrives. ``is_busy`` means that requests are in flight."""
        if self.ping_sent_ms is not None:
            return self.ping_sent_ms + PING_TIMEOUT_FACTOR * self._interval_ms
        if is_busy and self.is_polling:
            return self.silent_since_ms + max(self.ping_after_ms, POLLING_PING_AFTER_MS)
        return self.silent_since_ms + (self._interval_ms if is_busy else IDLE_PING_AFTER_MS)

    def poll(self, now_ms: int, *, is_busy: bool = True) -> Liveness:
        """Return whether the broker is alive, must be pinged now, or is dead. A due ping is recorded as sent."""
        if now_ms < self.next_deadline_ms(is_busy=is_busy):
            return Liveness.ALIVE
        # The first request after a long idle time has a shortened deadline. If this check comes well after it, this
        # process was probably paused and could not read the reply, so allow the normal interval instead.
        if self.is_after_long_idle and now_ms - self.next_deadline_ms(is_busy=is_busy) > LATE_POLL_MS:
            self.is_after_long_idle = False
            return Liveness.ALIVE
        if self.ping_sent_ms is not None:
            return Liveness.DEAD
        self.ping_sent_ms = now_ms
        return Liveness.NEEDS_PING
