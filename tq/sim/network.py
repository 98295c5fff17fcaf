"""Simulated TCP connections between nodes. Data arrives in order after a delay, and is lost only with its connection.

A partition blocks one direction. Data sent across it waits, as if the kernel were retransmitting it, and arrives when
the partition heals. The receiver may time out in the meantime. When a process dies, its peers receive a FIN or RST.
When a machine loses power, they receive nothing until it has rebooted and resets the unknown connection.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Iterable

import attrs

from tq.system import Random

KERNEL_BYTES = 256 << 10  # The limit on unread bytes in each direction


class SegmentKind(enum.Enum):
    CALL = "call"  # SYN
    ACCEPT = "accept"  # SYN-ACK
    DATA = "data"
    END = "end"  # FIN
    REFUSE = "refuse"  # RST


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
    wire: SimConnection
    sign: SegmentKind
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
        self.delay_ms = (1, 3)
        self.powered: set[str] = set()
        self.listening: set[str] = set()
        self.addresses: dict[str, str] = {}
        self._random = random
        self._cuts: set[tuple[str, str]] = set()
        self._wires: dict[SimConnection, None] = {}
        self._count = 0
        self._due_ms: int | None = None  # The cached time of the next arrival
        self._is_due_known = True

    # ---- socket operations ----

    def connect(self, now_ms: int, caller: str, listener: str) -> SimConnection:
        """Start a connection from host ``caller`` to host ``listener`` by sending the equivalent of a SYN."""
        self._count += 1
        connection = SimConnection(
            caller, listener, self._count, {caller: deque(), listener: deque()}, {caller: 0, listener: 0}
        )
        self._wires[connection] = None
        self._enqueue(now_ms, connection, listener, SegmentKind.CALL, b"")
        return connection

    def send(self, now_ms: int, connection: SimConnection, sender: str, data: bytes) -> None:
        """Send ``data`` to the other end. The caller must check ``room`` first."""
        receiver = connection.other(sender)
        connection.unread[receiver] += len(data)
        self._enqueue(now_ms, connection, receiver, SegmentKind.DATA, data)

    def room(self, connection: SimConnection, sender: str) -> int:
        """Return how many more bytes ``sender`` can send before the buffer is full."""
        return KERNEL_BYTES - connection.unread[connection.other(sender)]

    def close(self, now_ms: int, connection: SimConnection, name: str) -> None:
        """Close one end. The other end receives the data in transit and then the end of the stream."""
        if name not in connection.closed:
            connection.closed.add(name)
            self._enqueue(now_ms, connection, connection.other(name), SegmentKind.END, b"")

    # ---- delivery ----

    def take_due(self, now_ms: int) -> list[Arrival]:
        """Remove and return the segments that are due and not blocked by a partition."""
        arrived: list[Arrival] = []
        due_ms = self.next_due_ms()
        if due_ms is None or due_ms > now_ms:
            return arrived
        self._is_due_known = False
        for connection in list(self._wires):
            for receiver, queue in connection.in_transit.items():
                sender = connection.other(receiver)
                while queue and queue[0][0] <= now_ms and (sender, receiver) not in self._cuts:
                    _due, kind, data = queue.popleft()
                    arrived += self._arrive(now_ms, connection, receiver, kind, data)
            if len(connection.closed) == 2 and not any(connection.in_transit.values()):
                del self._wires[connection]
        return arrived

    def _arrive(
        self, now_ms: int, connection: SimConnection, receiver: str, kind: SegmentKind, data: bytes
    ) -> list[Arrival]:
        """Handle a TCP segment as the receiving host's kernel would, and return what the kernel passes on to the
        process.

        The result is a list that contains either this segment or nothing.
        """
        if receiver not in self.powered:
            return []
        # CALL is a connection attempt (a SYN). It is refused unless a process is listening.
        if kind is SegmentKind.CALL:
            if receiver not in self.listening:
                connection.closed.add(receiver)
                self._enqueue(now_ms, connection, connection.caller, SegmentKind.REFUSE, b"")
                return []
            self._enqueue(now_ms, connection, connection.caller, SegmentKind.ACCEPT, b"")
        elif receiver in connection.closed:
            # Reply with a reset, unless the segment is itself a reset or a close.
            if kind is not SegmentKind.REFUSE and kind is not SegmentKind.END:
                self._enqueue(now_ms, connection, connection.other(receiver), SegmentKind.REFUSE, b"")
            return []
        return [Arrival(receiver, connection, kind, data)]

    def next_due_ms(self) -> int | None:
        """Return the time of the next deliverable segment, or None if there is none."""
        if not self._is_due_known:
            self._is_due_known = True
            due = [
                queue[0][0]
                for connection in self._wires
                for receiver, queue in connection.in_transit.items()
                if queue and (connection.other(receiver), receiver) not in self._cuts
            ]
            self._due_ms = min(due, default=None)
        return self._due_ms

    def _enqueue(self, now_ms: int, connection: SimConnection, receiver: str, kind: SegmentKind, data: bytes) -> None:
        """Queue a segment with a random latency, but never ahead of earlier segments.

        The cached time of the network's next delivery, ``_due_ms``, is updated if this segment comes first.
        """
        low, high = self.delay_ms
        due_ms = now_ms + low + self._random.below(high - low + 1)
        queue = connection.in_transit[receiver]
        if queue:
            due_ms = max(due_ms, queue[-1][0])
        elif (connection.other(receiver), receiver) not in self._cuts and (
            self._due_ms is None or due_ms < self._due_ms
        ):
            self._due_ms = due_ms
        queue.append((due_ms, kind, data))

    # ---- fault injection ----

    def died(self, now_ms: int, name: str) -> None:
        """Simulate a process exit on host ``name``. Its kernel closes or resets each connection."""
        self._is_due_known = False
        for connection in self._connections_of(name):
            if name not in connection.closed:
                connection.closed.add(name)
                if self._random.below(2):
                    self._lose_tail(connection, connection.other(name))
                    self._enqueue(now_ms, connection, connection.other(name), SegmentKind.REFUSE, b"")
                else:
                    self._enqueue(now_ms, connection, connection.other(name), SegmentKind.END, b"")
            connection.in_transit[name].clear()

    def lost_power(self, name: str) -> None:
        """Simulate a power loss on host ``name``. Some of its data in transit still arrives, but no FIN or RST does."""
        self.powered.discard(name)
        self._is_due_known = False
        for connection in self._connections_of(name):
            connection.closed.add(name)
            connection.in_transit[name].clear()
            self._lose_tail(connection, connection.other(name))

    def reset(self, now_ms: int, connection: SimConnection) -> None:
        """Reset a connection at both ends, as a router might, and lose part of the data in transit."""
        for name in (connection.caller, connection.listener):
            self._lose_tail(connection, name)
            self._enqueue(now_ms, connection, name, SegmentKind.REFUSE, b"")

    def wires(self) -> list[SimConnection]:
        """Return all connections that are open or still have segments in transit."""
        return list(self._wires)

    def cut(self, sender: str, receiver: str) -> None:
        """Block traffic from ``sender`` to ``receiver``. The opposite direction still works."""
        self._cuts.add((sender, receiver))
        self._is_due_known = False

    def isolate(self, name: str, others: Iterable[str]) -> None:
        """Block traffic in both directions between ``name`` and each of ``others``."""
        for other in others:
            if other != name:
                self.cut(name, other)
                self.cut(other, name)

    def heal(self) -> None:
        """Remove all network partitions. The data that they held back is then delivered."""
        self._cuts.clear()
        self._is_due_known = False

    def _connections_of(self, name: str) -> list[SimConnection]:
        return [connection for connection in self._wires if name in (connection.caller, connection.listener)]

    def lose(self, connection: SimConnection) -> None:
        """Drop all data in transit. The caller must then end the connection."""
        for name in (connection.caller, connection.listener):
            self._lose_tail(connection, name, 0)

    def _lose_tail(self, connection: SimConnection, receiver: str, keep: int | None = None) -> None:
        """Drop the segments in transit to ``receiver`` after the first ``keep``, which defaults to a random number."""
        self._is_due_known = False
        queue = connection.in_transit[receiver]
        keep = self._random.below(len(queue) + 1) if keep is None else keep
        while len(queue) > keep:
            _due, _sign, data = queue.pop()
            connection.unread[receiver] -= len(data)
