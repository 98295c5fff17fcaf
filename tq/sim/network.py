"""Simulated TCP connections between nodes. Data arrives in order after a delay, and is lost only with its connection.

A partition blocks one direction. Data sent across it waits, as if the kernel were retransmitting it, and arrives when
the partition heals. The receiver may time out in the meantime. When a process dies, its peers receive a FIN or RST.
When a machine loses power, they receive nothing until it has rebooted and resets the unknown connection.
"""

import enum
from collections import deque
from collections.abc import Iterable
from typing import Final

import attrs

from tq.system import Random

KERNEL_BYTES = 256 << 10  # The limit on unread bytes in each direction
_DUE_MS: Final = 0  # The position of the arrival time in a segment that is in transit


class SegmentKind(enum.Enum):
    """The kind of a TCP segment."""

    SYN = "call"  # A connection attempt
    SYN_ACK = "accept"
    DATA = "data"
    FIN = "end"  # A graceful close
    RST = "refuse"  # A reset, or a refused connection attempt


@attrs.define(eq=False)
class SimConnection:
    """A connection between two nodes. ``unread`` counts, for each end, the bytes in transit or not yet read."""

    caller: str
    listener: str
    number: int
    in_transit: dict[str, deque[tuple[int, SegmentKind, bytes]]] = attrs.field(factory=dict)  # By receiver
    unread: dict[str, int] = attrs.field(factory=dict)
    closed: set[str] = attrs.field(factory=set)  # The ends that have closed the connection

    def other(self, name: str) -> str:
        return self.listener if name == self.caller else self.caller


@attrs.frozen
class Arrival:
    """A segment delivered to the node ``to``."""

    to: str
    connection: SimConnection
    kind: SegmentKind
    data: bytes


class SimNetwork:
    """The network between simulated hosts.

    Attributes:
        delay_ms: The minimum and maximum one-way latency.
        powered: The hosts that have power.
        listening: The hosts that have a listening process.
        addresses: The address that each host's process listens on.
    """

    def __init__(self, random: Random) -> None:
        self.delay_ms = (1, 3)  # The minimum and maximum one-way latency.
        self.powered: set[str] = set()  # The hosts that have power.
        self.listening: set[str] = set()  # The hosts on which a process accepts connections.
        self.addresses: dict[str, str] = {}
        self._random = random
        self._blocked_directions: set[tuple[str, str]] = set()  # The (sender, receiver) pairs that are partitioned.
        self._connections: dict[SimConnection, None] = {}  # An ordered set of the open connections.
        self._connection_count = 0
        self._next_arrival_ms: int | None = None  # The cached time of the next arrival.
        self._is_next_arrival_cached = True  # False if that time must be computed again.

    # ---- socket operations ----

    def connect(self, now_ms: int, caller: str, listener: str) -> SimConnection:
        """Start a connection from host ``caller`` to host ``listener`` by sending the equivalent of a SYN."""
        self._connection_count += 1
        connection = SimConnection(
            caller,
            listener,
            number=self._connection_count,
            in_transit={caller: deque(), listener: deque()},
            unread={caller: 0, listener: 0},
        )
        self._connections[connection] = None
        self._enqueue(now_ms, connection, listener, SegmentKind.SYN, b"")
        return connection

    def send(self, now_ms: int, connection: SimConnection, sender: str, data: bytes) -> None:
        """Send ``data`` to the other end. The caller must first check that ``send_capacity`` allows it."""
        receiver = connection.other(sender)
        connection.unread[receiver] += len(data)
        self._enqueue(now_ms, connection, receiver, SegmentKind.DATA, data)

    def send_capacity(self, connection: SimConnection, sender: str) -> int:
        """Return how many more bytes ``sender`` can send before the buffer is full."""
        return KERNEL_BYTES - connection.unread[connection.other(sender)]

    def close(self, now_ms: int, connection: SimConnection, name: str) -> None:
        """Close one end. The other end receives the data in transit and then the end of the stream."""
        if name not in connection.closed:
            connection.closed.add(name)
            self._enqueue(now_ms, connection, connection.other(name), SegmentKind.FIN, b"")

    # ---- delivery ----

    def take_due(self, now_ms: int) -> list[Arrival]:
        """Remove and return the segments that are due and not blocked by a partition."""
        arrived: list[Arrival] = []
        due_ms = self.next_due_ms()
        if due_ms is None or due_ms > now_ms:
            return arrived
        self._is_next_arrival_cached = False
        for connection in list(self._connections):
            for receiver, queue in connection.in_transit.items():
                sender = connection.other(receiver)
                while queue and queue[0][_DUE_MS] <= now_ms and (sender, receiver) not in self._blocked_directions:
                    _due, kind, data = queue.popleft()
                    arrived += self._arrive(now_ms, connection, receiver, kind, data)
            if len(connection.closed) == 2 and not any(connection.in_transit.values()):
                del self._connections[connection]
        return arrived

    def _arrive(
        self, now_ms: int, connection: SimConnection, receiver: str, kind: SegmentKind, data: bytes
    ) -> list[Arrival]:
        """Handle a segment as the receiver's kernel would, and return it if the kernel passes it on to the process."""
        # A host without power does not respond at all.
        if receiver not in self.powered:
            return []
        # A connection attempt is refused unless a process is listening.
        if kind is SegmentKind.SYN:
            if receiver not in self.listening:
                connection.closed.add(receiver)
                self._enqueue(now_ms, connection, connection.caller, SegmentKind.RST, b"")
                return []
            self._enqueue(now_ms, connection, connection.caller, SegmentKind.SYN_ACK, b"")
        elif receiver in connection.closed:
            if kind is not SegmentKind.RST and kind is not SegmentKind.FIN:
                self._enqueue(now_ms, connection, connection.other(receiver), SegmentKind.RST, b"")
            return []
        return [Arrival(receiver, connection, kind, data)]

    def next_due_ms(self) -> int | None:
        """Return the time of the next deliverable segment, or None if there is none."""
        # Recompute the cached time from the first segment in each direction that no partition blocks.
        if not self._is_next_arrival_cached:
            self._is_next_arrival_cached = True
            due = [
                queue[0][_DUE_MS]
                for connection in self._connections
                for receiver, queue in connection.in_transit.items()
                if queue and (connection.other(receiver), receiver) not in self._blocked_directions
            ]
            self._next_arrival_ms = min(due, default=None)
        return self._next_arrival_ms

    def _enqueue(self, now_ms: int, connection: SimConnection, receiver: str, kind: SegmentKind, data: bytes) -> None:
        """Queue a segment with a random latency, but never ahead of earlier segments."""
        low, high = self.delay_ms
        due_ms = now_ms + low + self._random.below(high - low + 1)
        queue = connection.in_transit[receiver]
        if queue:
            due_ms = max(due_ms, queue[-1][_DUE_MS])
        elif (connection.other(receiver), receiver) not in self._blocked_directions and (
            self._next_arrival_ms is None or due_ms < self._next_arrival_ms
        ):
            self._next_arrival_ms = due_ms
        queue.append((due_ms, kind, data))

    # ---- fault injection ----

    def died(self, now_ms: int, name: str) -> None:
        """Simulate a process exit on host ``name``. Its kernel either resets each connection or closes it gracefully.

        A reset also loses some of the data in transit.
        """
        self._is_next_arrival_cached = False
        for connection in self._connections_of(name):
            if name not in connection.closed:
                connection.closed.add(name)
                if self._random.below(2):
                    self._drop_latest_segments(connection, connection.other(name))
                    self._enqueue(now_ms, connection, connection.other(name), SegmentKind.RST, b"")
                else:
                    self._enqueue(now_ms, connection, connection.other(name), SegmentKind.FIN, b"")
            connection.in_transit[name].clear()

    def lost_power(self, name: str) -> None:
        """Simulate a power loss on host ``name``. Some of its data in transit still arrives, but no FIN or RST does."""
        self.powered.discard(name)
        self._is_next_arrival_cached = False
        for connection in self._connections_of(name):
            connection.closed.add(name)
            connection.in_transit[name].clear()
            self._drop_latest_segments(connection, connection.other(name))

    def reset(self, now_ms: int, connection: SimConnection) -> None:
        """Reset a connection at both ends, as a router might, and lose part of the data in transit."""
        for name in (connection.caller, connection.listener):
            self._drop_latest_segments(connection, name)
            self._enqueue(now_ms, connection, name, SegmentKind.RST, b"")

    def connections(self) -> list[SimConnection]:
        """Return all connections that are open or still have segments in transit."""
        return list(self._connections)

    def cut(self, sender: str, receiver: str) -> None:
        """Block traffic from ``sender`` to ``receiver``. The opposite direction still works."""
        self._blocked_directions.add((sender, receiver))
        self._is_next_arrival_cached = False

    def isolate(self, name: str, others: Iterable[str]) -> None:
        """Block traffic in both directions between ``name`` and each of ``others``."""
        for other in others:
            if other != name:
                self.cut(name, other)
                self.cut(other, name)

    def heal(self) -> None:
        """Remove all network partitions. The data that they held back is then delivered."""
        self._blocked_directions.clear()
        self._is_next_arrival_cached = False

    def _connections_of(self, name: str) -> list[SimConnection]:
        return [connection for connection in self._connections if name in (connection.caller, connection.listener)]

    def lose(self, connection: SimConnection) -> None:
        """Drop all data in transit. The caller must then end the connection."""
        for name in (connection.caller, connection.listener):
            self._drop_latest_segments(connection, name, 0)

    def _drop_latest_segments(self, connection: SimConnection, receiver: str, keep: int | None = None) -> None:
        """Drop the segments in transit to ``receiver`` after the first ``keep``, which defaults to a random number."""
        self._is_next_arrival_cached = False
        queue = connection.in_transit[receiver]
        keep = self._random.below(len(queue) + 1) if keep is None else keep
        while len(queue) > keep:
            _due, _kind, data = queue.pop()
            connection.unread[receiver] -= len(data)
