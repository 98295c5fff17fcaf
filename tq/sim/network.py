"""Connections between nodes as TCP makes them: bytes in order, delayed, held back
by a cut, lost only with the connection.

A cut is one-way. What was sent across it waits, as the kernel sends it again and again, and arrives when the cut is
healed; who hears nothing meanwhile may give the connection up. A process that dies leaves its
peers an end (FIN or RST); a machine that loses power leaves them nothing until it is up again and
answers for the connection it does not know.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Iterable

import attrs

from tq.system import Random

KERNEL_BYTES = 256 << 10  # of one direction that the receiver has not read


class SegmentKind(enum.Enum):
    CALL = "call"  # to the listener
    ACCEPT = "accept"  # to the caller
    DATA = "data"
    END = "end"  # no more bytes come
    REFUSE = "refuse"  # there is no such connection (any more)


@attrs.define(eq=False)
class SimConnection:
    """One connection. ``unread``: bytes on their way to an end, or there and not read."""

    caller: str
    listener: str
    number: int
    in_transit: dict[str, deque[tuple[int, SegmentKind, bytes]]] = attrs.field(factory=dict)  # by whom they go to
    unread: dict[str, int] = attrs.field(factory=dict)
    closed: set[str] = attrs.field(factory=set)  # ends that do not care any more

    def other(self, name: str) -> str:
        return self.listener if name == self.caller else self.caller


@attrs.frozen
class Arrival:
    to: str
    wire: SimConnection
    sign: SegmentKind
    data: bytes


class SimNetwork:
    """
    Attributes:
        delay_ms: bounds of the time that bytes take.
        powered, listening: which machines run, and which of them have a process that listens.
        addresses: of the processes, by machine.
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
        self._due_ms: int | None = None  # when something arrives next
        self._is_due_known = True

    # ---- what a process does ------------------------------------------------------------------------

    def connect(self, now_ms: int, caller: str, listener: str) -> SimConnection:
        self._count += 1
        wire = SimConnection(
            caller, listener, self._count, {caller: deque(), listener: deque()}, {caller: 0, listener: 0}
        )
        self._wires[wire] = None
        self._enqueue(now_ms, wire, listener, SegmentKind.CALL, b"")
        return wire

    def send(self, now_ms: int, wire: SimConnection, sender: str, data: bytes) -> None:
        """The caller has looked at ``room`` before."""
        to = wire.other(sender)
        wire.unread[to] += len(data)
        self._enqueue(now_ms, wire, to, SegmentKind.DATA, data)

    def room(self, wire: SimConnection, sender: str) -> int:
        return KERNEL_BYTES - wire.unread[wire.other(sender)]

    def close(self, now_ms: int, wire: SimConnection, name: str) -> None:
        """What was sent arrives, then the end."""
        if name not in wire.closed:
            wire.closed.add(name)
            self._enqueue(now_ms, wire, wire.other(name), SegmentKind.END, b"")

    # ---- what happens -------------------------------------------------------------------------------

    def take_due(self, now_ms: int) -> list[Arrival]:
        arrived: list[Arrival] = []
        due_ms = self.next_due_ms()
        if due_ms is None or due_ms > now_ms:
            return arrived
        self._is_due_known = False
        for wire in list(self._wires):
            for to, queue in wire.in_transit.items():
                sender = wire.other(to)
                while queue and queue[0][0] <= now_ms and (sender, to) not in self._cuts:
                    _due, sign, data = queue.popleft()
                    arrived += self._arrive(now_ms, wire, to, sign, data)
            if len(wire.closed) == 2 and not any(wire.in_transit.values()):
                del self._wires[wire]
        return arrived

    def _arrive(self, now_ms: int, wire: SimConnection, to: str, sign: SegmentKind, data: bytes) -> list[Arrival]:
        if to not in self.powered:
            return []
        if sign is SegmentKind.CALL:
            if to not in self.listening:
                wire.closed.add(to)
                self._enqueue(now_ms, wire, wire.caller, SegmentKind.REFUSE, b"")
                return []
            self._enqueue(now_ms, wire, wire.caller, SegmentKind.ACCEPT, b"")
        elif to in wire.closed:
            if sign is not SegmentKind.REFUSE and sign is not SegmentKind.END:
                self._enqueue(now_ms, wire, wire.other(to), SegmentKind.REFUSE, b"")
            return []
        return [Arrival(to, wire, sign, data)]

    def next_due_ms(self) -> int | None:
        if not self._is_due_known:
            self._is_due_known = True
            due = [
                queue[0][0]
                for wire in self._wires
                for to, queue in wire.in_transit.items()
                if queue and (wire.other(to), to) not in self._cuts
            ]
            self._due_ms = min(due, default=None)
        return self._due_ms

    def _enqueue(self, now_ms: int, wire: SimConnection, to: str, sign: SegmentKind, data: bytes) -> None:
        low, high = self.delay_ms
        due_ms = now_ms + low + self._random.below(high - low + 1)
        queue = wire.in_transit[to]
        if queue:
            due_ms = max(due_ms, queue[-1][0])
        elif (wire.other(to), to) not in self._cuts and (self._due_ms is None or due_ms < self._due_ms):
            self._due_ms = due_ms
        queue.append((due_ms, sign, data))

    # ---- what happens to it ---------------------------------------------------------------------------

    def died(self, now_ms: int, name: str) -> None:
        """The process of ``name`` is gone, its kernel is not."""
        self._is_due_known = False
        for wire in self._connections_of(name):
            if name not in wire.closed:
                wire.closed.add(name)
                if self._random.below(2):
                    self._lose_tail(wire, wire.other(name))
                    self._enqueue(now_ms, wire, wire.other(name), SegmentKind.REFUSE, b"")
                else:
                    self._enqueue(now_ms, wire, wire.other(name), SegmentKind.END, b"")
            wire.in_transit[name].clear()

    def lost_power(self, name: str) -> None:
        """Some of what it had sent is under way, nothing else comes."""
        self.powered.discard(name)
        self._is_due_known = False
        for wire in self._connections_of(name):
            wire.closed.add(name)
            wire.in_transit[name].clear()
            self._lose_tail(wire, wire.other(name))

    def reset(self, now_ms: int, wire: SimConnection) -> None:
        """Some router has forgotten it: both ends hear so, and lose what was under way."""
        for name in (wire.caller, wire.listener):
            self._lose_tail(wire, name)
            self._enqueue(now_ms, wire, name, SegmentKind.REFUSE, b"")

    def wires(self) -> list[SimConnection]:
        return list(self._wires)

    def cut(self, sender: str, to: str) -> None:
        """Nothing passes from ``sender`` to ``to``; the other way still does."""
        self._cuts.add((sender, to))
        self._is_due_known = False

    def isolate(self, name: str, others: Iterable[str]) -> None:
        for other in others:
            if other != name:
                self.cut(name, other)
                self.cut(other, name)

    def heal(self) -> None:
        self._cuts.clear()
        self._is_due_known = False

    def _connections_of(self, name: str) -> list[SimConnection]:
        return [wire for wire in self._wires if name in (wire.caller, wire.listener)]

    def lose(self, wire: SimConnection) -> None:
        """All that is under way is lost. The connection must not live on."""
        for name in (wire.caller, wire.listener):
            self._lose_tail(wire, name, 0)

    def _lose_tail(self, wire: SimConnection, to: str, keep: int | None = None) -> None:
        self._is_due_known = False
        queue = wire.in_transit[to]
        keep = self._random.below(len(queue) + 1) if keep is None else keep
        while len(queue) > keep:
            _due, _sign, data = queue.pop()
            wire.unread[to] -= len(data)
