"""A node's peer connections on the simulated network. This replaces the sockets and tasks of ``PeerTransport``.

The production ``PeerTable`` still makes all decisions about connections.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tq import limits
from tq.errors import ProtocolError
from tq.raft.membership.bootstrap import Identity
from tq.raft.transport.peer_table import ConnectionHandle, OnChange, OnMessage, OnPeerExit, PeerTable
from tq.sim.network import Arrival, SegmentKind, SimConnection, SimNetwork
from tq.system import Clock, Random

SECRET = b"the secret of a simulated cluster"
SEND_BYTES = 64 << 10


class SimPeers:
    """The peer transport of one simulated node.

    Args:
        true_ms: Returns the network's time. ``clock`` is this node's own clock.
        has_address_of: Returns whether this node has a peer's current address.

    Attributes:
        refusals: The reasons that peers gave for closing connections.
    """

    def __init__(
        self, others: Sequence[str], identity: Identity, clock: Clock, random: Random, network: SimNetwork,
        true_ms: Callable[[], int], on_message: OnMessage, on_change: OnChange, on_gone: OnPeerExit,
        has_address_of: Callable[[str], bool] = lambda _peer: True,
    ) -> None:  # fmt: skip
        self.name = identity.build_ident().node_id
        self.refusals: list[str] = []
        self.table = PeerTable(
            get_ident=identity.build_ident, peers=others, secret=SECRET, validate_peer=identity.validate_peer, on_message=on_message,
            on_change=on_change, on_peer_exit=on_gone, stop=self._stop, clock=clock, random=random,
        )  # fmt: skip
        identity.on_change = self.table.reconnect_outbound
        self._has_address_of = has_address_of
        self._clock = clock
        self._network = network
        self._true_ms = true_ms
        self._outbound: dict[str, tuple[SimConnection, int]] = {}  # Peer -> (connection, connect deadline)
        self._connections: dict[SimConnection, ConnectionHandle] = {}
        self._stopped: list[SimConnection] = []

    def arrived(self, arrival: Arrival) -> None:
        """Handle a simulated TCP segment: a new inbound connection, an accepted outbound one, a close or reset, or
        data.
        """
        wire, kind = arrival.wire, arrival.sign
        wire.unread[self.name] -= len(arrival.data)
        connection = self._connections.get(wire)
        if kind is SegmentKind.CALL:
            self._connections[wire] = self.table.on_accepted(lambda: self._stopped.append(wire))
        elif kind is SegmentKind.ACCEPT and self._is_outbound(wire):
            self._connections[wire] = self.table.on_connected(wire.listener)
        elif kind is not SegmentKind.DATA:
            self._end(wire, kind.value, is_refused=kind is SegmentKind.REFUSE and connection is None)
        elif connection is not None:
            try:
                self.table.receive(connection, arrival.data)
            except ProtocolError as error:
                self._network.send(self._true_ms(), wire, self.name, connection.protocol.build_bye(error.message))
            if connection.protocol.bye_reason is not None:
                self.refusals.append(connection.protocol.bye_reason)
            if connection.protocol.is_closed:
                self._end(wire, "the connection was closed")
        self._end_stopped()

    def tick(self) -> None:
        """Open the connections that are due, enforce timeouts, and send as much pending data as fits."""
        now_ms = self._clock.monotonic_ms()
        for peer in self.table.peers:
            if peer not in self._outbound and now_ms >= self.table.due_ms(peer):
                self.table.on_connecting(peer)
                if not self._has_address_of(peer):
                    self.table.on_outbound_closed(peer, "nothing is listening at that address")
                    continue
                wire = self._network.connect(self._true_ms(), self.name, peer)
                self._outbound[peer] = wire, now_ms + limits.PEER_HANDSHAKE_MS
        for wire, deadline_ms in list(self._outbound.values()):
            if wire not in self._connections and now_ms >= deadline_ms:
                self._end(wire, "the connection attempt timed out")
        for wire, connection in list(self._connections.items()):
            if now_ms >= connection.protocol.next_deadline_ms:
                connection.protocol.tick()
            if connection.protocol.is_closed:
                self._end(wire, "the peer stopped responding")
        self._end_stopped()
        for wire, connection in self._connections.items():
            while self._network.room(wire, self.name) >= SEND_BYTES and (data := connection.protocol.data_to_send()):
                self._network.send(self._true_ms(), wire, self.name, data)

    def wait_ms(self) -> int:
        """Return the time until ``tick`` next has work."""
        now_ms = self._clock.monotonic_ms()
        due = [connection.protocol.next_deadline_ms for connection in self._connections.values()]
        due += [deadline_ms for wire, deadline_ms in self._outbound.values() if wire not in self._connections]
        due += [self.table.due_ms(peer) for peer in self.table.peers if peer not in self._outbound]
        return max(0, min(due, default=now_ms + 1_000) - now_ms)

    # ---- internals ----

    def _is_outbound(self, wire: SimConnection) -> bool:
        """Return whether ``wire`` is this node's current outbound connection to its peer."""
        return self._outbound.get(wire.listener, (None, 0))[0] is wire

    def _stop(self, peer: str) -> None:
        """Mark the outbound connection to ``peer`` for closing, which happens after the current call to the peer
        table.
        """
        if peer in self._outbound:
            self._stopped.append(self._outbound[peer][0])

    def _end_stopped(self) -> None:
        """Close the connections that the peer table has asked to stop."""
        while self._stopped:
            self._end(self._stopped.pop(0), None)

    def _end(self, wire: SimConnection, reason: str | None, *, is_refused: bool = False) -> None:
        """Close a connection and notify the peer table."""
        connection = self._connections.pop(wire, None)
        is_outbound = self._is_outbound(wire)
        if connection is None and not is_outbound:
            return  # This node has already closed the connection.
        self._network.close(self._true_ms(), wire, self.name)
        if is_outbound:
            del self._outbound[wire.listener]
            self.table.on_outbound_closed(wire.listener, reason, is_refused=is_refused)
        elif connection is not None:
            self.table.on_inbound_closed(connection)
