"""A node's peer connections on the simulated network. This replaces the sockets and tasks of ``PeerTransport``.

The production ``PeerTable`` still makes all decisions about connections.
"""

from collections.abc import Callable, Sequence

from tq import limits
from tq.errors import ProtocolError
from tq.raft.membership.bootstrap import Identity
from tq.raft.transport.peer_table import ConnectionHandle, OnChange, OnMessage, OnPeerExit, PeerCallbacks, PeerTable
from tq.sim.network import Arrival, SegmentKind, SimConnection, SimNetwork
from tq.system import Clock, Random

SECRET = b"the secret of a simulated cluster"
SEND_BYTES = 64 << 10


class SimPeers:
    """The peer transport of one simulated node.

    Args:
        simulation_ms: Returns the network's time. ``clock`` is this node's own clock.
        has_address_of: Returns whether this node has a peer's current address.

    Attributes:
        refusals: The reasons that peers gave for closing connections.
    """

    def __init__(
        self,
        peer_ids: Sequence[str],
        identity: Identity,
        clock: Clock,
        random: Random,
        network: SimNetwork,
        simulation_ms: Callable[[], int],
        on_message: OnMessage,
        on_change: OnChange,
        on_peer_exit: OnPeerExit,
        has_address_of: Callable[[str], bool] = lambda _peer: True,
    ) -> None:
        self.name = identity.build_ident().node_id
        self.refusals: list[str] = []  # The reasons that peers gave for rejecting this node.
        callbacks = PeerCallbacks(
            get_ident=identity.build_ident,
            validate_peer=identity.validate_peer,
            on_message=on_message,
            on_change=on_change,
            on_peer_exit=on_peer_exit,
        )
        self.table = PeerTable(
            callbacks, peers=peer_ids, secret=SECRET, stop=self._request_close, clock=clock, random=random
        )
        # Reconnect when this node's identity changes, so that the peers receive the new one.
        identity.on_change = self.table.reconnect_outbound
        # Returns whether this node has a peer's current address. If not, connection attempts fail.
        self._has_address_of = has_address_of
        self._clock = clock
        self._network = network
        self._simulation_ms = simulation_ms  # Returns the network's time, from which this node's clock may drift.
        # The outbound connection to each peer, and the deadline for it to be accepted.
        self._outbound: dict[str, tuple[SimConnection, int]] = {}
        self._handles: dict[SimConnection, ConnectionHandle] = {}  # The protocol state of each established connection.
        # Connections that the peer table has asked to close. They are closed after its current call returns.
        self._to_close: list[SimConnection] = []

    def arrived(self, arrival: Arrival) -> None:
        """Handle a TCP segment: a new inbound connection, an accepted outbound one, a close or reset, or data."""
        connection, kind = arrival.connection, arrival.kind
        # The data has left the simulated socket buffer, which lets the sender write more.
        connection.unread[self.name] -= len(arrival.data)
        handle = self._handles.get(connection)
        if kind is SegmentKind.SYN:
            self._handles[connection] = self.table.on_accepted(lambda: self._to_close.append(connection))
        elif kind is SegmentKind.SYN_ACK and self._is_outbound(connection):
            self._handles[connection] = self.table.on_connected(connection.listener)
        elif kind is not SegmentKind.DATA:
            # A reset means that the connection was refused if it had not been established yet.
            self._close(connection, kind.value, is_refused=kind is SegmentKind.RST and handle is None)
        elif handle is not None:
            try:
                self.table.receive(handle, arrival.data)
            except ProtocolError as error:
                self._network.send(
                    self._simulation_ms(), connection, self.name, handle.protocol.build_bye(error.message)
                )
            # The peer has rejected this node with a BYE frame. Keep the reason for tests.
            if handle.protocol.bye_reason is not None:
                self.refusals.append(handle.protocol.bye_reason)
            if handle.protocol.is_closed:
                self._close(connection, "the connection was closed")
        self._close_requested()

    def tick(self) -> None:
        """Open the connections that are due, enforce timeouts, and send as much pending data as fits."""
        now_ms = self._clock.monotonic_ms()
        for peer in self.table.peers:
            if peer not in self._outbound and now_ms >= self.table.due_ms(peer):
                self.table.on_connecting(peer)
                if not self._has_address_of(peer):
                    self.table.on_outbound_closed(peer, "nothing is listening at that address")
                    continue
                connection = self._network.connect(self._simulation_ms(), self.name, peer)
                self._outbound[peer] = connection, now_ms + limits.PEER_HANDSHAKE_MS
        # An outbound connection has no handle until the peer accepts it.
        for connection, deadline_ms in list(self._outbound.values()):
            if connection not in self._handles and now_ms >= deadline_ms:
                self._close(connection, "the connection attempt timed out")
        # Run the handshake and keepalive timers of the established connections.
        for connection, handle in list(self._handles.items()):
            if now_ms >= handle.protocol.next_deadline_ms:
                handle.protocol.tick()
            if handle.protocol.is_closed:
                self._close(connection, "the peer stopped responding")
        self._close_requested()
        for connection, handle in self._handles.items():
            while self._network.send_capacity(connection, self.name) >= SEND_BYTES and (
                data := handle.protocol.data_to_send()
            ):
                self._network.send(self._simulation_ms(), connection, self.name, data)

    def wait_ms(self) -> int:
        """Return the time until ``tick`` next has work."""
        now_ms = self._clock.monotonic_ms()
        # There are three timers: handshakes and keepalives, connection attempts, and reconnection backoffs.
        due = [handle.protocol.next_deadline_ms for handle in self._handles.values()]
        due += [deadline_ms for connection, deadline_ms in self._outbound.values() if connection not in self._handles]
        due += [self.table.due_ms(peer) for peer in self.table.peers if peer not in self._outbound]
        return max(0, min(due, default=now_ms + 1_000) - now_ms)

    # ---- internals ----

    def _is_outbound(self, connection: SimConnection) -> bool:
        """Return whether ``connection`` is this node's current outbound connection to its peer."""
        # `listener` is the node that accepts the connection. `_outbound` maps each peer to (connection, deadline).
        return self._outbound.get(connection.listener, (None, 0))[0] is connection

    def _request_close(self, peer: str) -> None:
        if peer in self._outbound:
            self._to_close.append(self._outbound[peer][0])

    def _close_requested(self) -> None:
        while self._to_close:
            self._close(self._to_close.pop(0), None)

    def _close(self, connection: SimConnection, reason: str | None, *, is_refused: bool = False) -> None:
        """Close a connection and notify the peer table."""
        handle = self._handles.pop(connection, None)
        is_outbound = self._is_outbound(connection)
        if handle is None and not is_outbound:
            return  # This node has already closed the connection.
        self._network.close(self._simulation_ms(), connection, self.name)
        if is_outbound:
            del self._outbound[connection.listener]
            self.table.on_outbound_closed(connection.listener, reason, is_refused=is_refused)
        elif handle is not None:
            self.table.on_inbound_closed(handle)
