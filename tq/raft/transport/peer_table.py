"""Tracks this node's connections to its peers, without I/O.

``tcp.py`` and the simulator (``tq/sim/peers.py``) both drive it. They open connections, move bytes and report the
outcomes.

- Each node keeps reconnecting to every peer, with the backoff in ``reconnect.py``.
- Inbound connections that have not identified themselves are limited in number and in time. At the limit, a new
  connection evicts the oldest one, preferring those that have not started the handshake. A real peer identifies itself
  almost immediately, so idle connections cannot keep it out. Rejecting or delaying the newest connection would allow
  that.
- A peer's new connection replaces its older one, which may be half open.
- **A peer's messages may have been lost** when its inbound connection closes, and also before each new one. The peer
  may have sent them on a connection whose handshake never finished on this side.
- **A peer has exited** if its address refuses connections and it has no inbound connection left. This is reported again
  after each attempt.
"""

from collections.abc import Callable, Iterable
from typing import Final

import attrs

from tq import limits
from tq.model.status import PeerState
from tq.raft.transport.handshake import Side
from tq.raft.transport.peer_connection import Ident, PeerConnection, PeerValidator, Rejection
from tq.raft.transport.reconnect import ReconnectBackoff
from tq.raft.transport.rejected_peers import RejectedPeers
from tq.system import Clock, Random

NOT_TRIED: Final = "not tried yet"
"""The reason why a peer is unreachable before the first connection attempt has ended."""
UNLISTED_PEERS_MAX: Final = 32
"""The limit on inbound connections from nodes that are not peers, such as new nodes. The oldest one is closed."""

OnMessage = Callable[[Ident, int, bytes], None]
"""A callback for (sender, channel, message). A ProtocolError closes the connection, and any other error stops the node.
"""
OnChange = Callable[[str, bool], None]
"""A callback for (peer, whether messages can now be sent to it)."""
OnPeerExit = Callable[[str], None]
"""A callback for a peer whose process has exited. All of its messages have already been delivered."""


@attrs.frozen(kw_only=True)
class PeerCallbacks:
    """The node's side of its peer connections.

    Attributes:
        get_ident: returns this node's current identity. The table fills in ``to_id``.
        validate_peer: decides whether an authenticated node may connect.
    """

    get_ident: Callable[[], Ident]
    validate_peer: PeerValidator
    on_message: OnMessage
    on_change: OnChange
    on_peer_exit: OnPeerExit


def _do_nothing() -> None:
    """Serve as the default for a callback that is not set."""


@attrs.define(eq=False)
class ConnectionHandle:
    """A connection's protocol state, with callbacks into the networking code (the *driver*) that operates its socket.

    Attributes:
        stop: makes the driver close the connection. It may be called repeatedly, and from within ``PeerTable.receive``.
        target: the peer of an outbound connection, or None for an inbound one.
        flush: sends as much pending output as possible without blocking.
        on_identified: called once, when the peer has been identified and accepted.
    """

    protocol: PeerConnection
    stop: Callable[[], None]
    target: str | None = None
    flush: Callable[[], None] = _do_nothing
    on_identified: Callable[[], None] = _do_nothing
    is_identified: bool = False

    def close(self) -> None:
        """Stop sending and delivering messages immediately, and ask the networking code to close the socket."""
        self.protocol.is_closed = True
        self.stop()


@attrs.define(eq=False)
class OutboundPeer:
    """The state of the outbound connection to one peer."""

    backoff: ReconnectBackoff
    connection: ConnectionHandle | None = None
    reason: str = NOT_TRIED  # why the peer is unreachable
    has_failed: bool = False  # an attempt or a connection has ended with a reason
    is_refused: bool = False  # the peer's address refused the last attempt
    is_active: bool = False  # an attempt is in progress or a connection is open
    is_leaving: bool = False  # remove this peer when its connection or connection attempt ends
    bye_code: bytes = b""  # the code in the BYE frame of the last connection


class PeerTable:
    """The inbound and outbound connections of one node.

    Args:
        peers: the ids of the other nodes.
        stop: cancels a peer's current backoff, connection attempt or connection. The driver reconnects at ``due_ms``.

    Attributes:
        on_bye: called with the code and the reason when a peer reports that this node is REMOVED or OUTDATED.
        on_rejected: called with a peer that has rejected an outbound connection, and the reason that it gave.
        on_inbound_gap: called with a peer whose messages may have been lost, before any later message is delivered.
        rejections: the nodes that ``validate_peer`` currently rejects.
    """

    def __init__(
        self,
        callbacks: PeerCallbacks,
        *,
        peers: Iterable[str],
        secret: bytes,
        stop: Callable[[str], None],
        clock: Clock,
        random: Random,
    ) -> None:
        self.on_bye: Callable[[bytes, str], None] = lambda _code, _reason: None
        self.on_rejected: Callable[[str, str], None] = lambda _peer, _reason: None
        self.on_inbound_gap: Callable[[str], None] = lambda _peer: None
        self.rejections = RejectedPeers(clock)
        self._callbacks = callbacks
        self._inbound_rejection: Rejection | None = None
        self._secret = secret
        self._interrupt_outbound = stop
        self._clock = clock
        self._random = random
        self._outbound = {peer: OutboundPeer(ReconnectBackoff(clock, random)) for peer in peers}
        self._inbound: dict[str, ConnectionHandle] = {}  # the identified inbound connection of each node
        # The inbound connections without an identity yet, oldest first.
        self._unidentified: dict[ConnectionHandle, None] = {}

    @property
    def peers(self) -> list[str]:
        """The IDs of the nodes to which this node connects, except removed ones whose connection is still closing."""
        return [peer for peer, outbound in self._outbound.items() if not outbound.is_leaving]

    def set_peers(self, peers: Iterable[str]) -> None:
        """Replace the set of peers to which this node connects.

        A removed peer that still has a connection or a connection attempt (``is_active``) is only marked as leaving,
        and the connection is interrupted. ``on_outbound_closed`` then deletes its entry.
        """
        new_peers = set(peers)
        for peer in sorted(new_peers - self._outbound.keys()):
            self._outbound[peer] = OutboundPeer(ReconnectBackoff(self._clock, self._random))
        for peer, outbound in list(self._outbound.items()):
            outbound.is_leaving = peer not in new_peers
            if outbound.is_leaving and not outbound.is_active:
                del self._outbound[peer]
            elif outbound.is_leaving:
                self._interrupt_outbound(peer)

    # ---- methods for the node ---------------------------------------------------------------------

    def send(self, peer: str, channel: int, message: bytes, *, urgent: bool = False) -> bool:
        """Queue a message. Return False if it was dropped because the peer is unreachable or its queue is full."""
        connection = self._get_usable(peer)
        if connection is None:
            return False
        was_queued = connection.protocol.send_queue.push(channel, message, urgent=urgent)
        connection.flush()
        return was_queued

    def reconnect_outbound(self) -> None:
        """Reopen every outbound connection, so that the peers receive this node's changed identity."""
        for outbound in self._outbound.values():
            self._reconnect(outbound)

    def close_inbound(self) -> None:
        """Close every inbound connection, so that its node reconnects and is validated again."""
        for connection in list(self._inbound.values()):
            connection.close()

    def reject_inbound(self, reason: str) -> None:
        """Close all inbound connections and reject later ones, so that the peers treat this node as unreachable."""
        self._inbound_rejection = Rejection(reason)
        self.close_inbound()

    def broadcast_tokens(self) -> None:
        """Send this node's current rollback tokens to all reachable peers.

        A node regularly writes a new random token to its data directory, and its peers remember the tokens. If the node
        later starts from an older copy of the directory, it lacks the newest token, so the peers can reject it.
        """
        tokens = self._callbacks.get_ident().rollback_tokens
        for connection in map(self._get_usable, self._outbound):
            if connection is not None and tokens is not None:
                connection.protocol.send_tokens(tokens)
                connection.flush()

    def disconnect_rejected(self, is_rejected: Callable[[Ident], bool]) -> None:
        """Close the connections with nodes that are now rejected. Their remaining messages are not delivered."""
        for connection in list(self._inbound.values()):
            if connection.protocol.peer is not None and is_rejected(connection.protocol.peer):
                connection.close()
        for outbound in self._outbound.values():
            peer = None if outbound.connection is None else outbound.connection.protocol.peer
            if peer is not None and is_rejected(peer):
                self._reconnect(outbound)

    @property
    def reachable(self) -> list[str]:
        return [peer for peer in self._outbound if self._get_usable(peer) is not None]

    def get_bye_reasons(self, code: bytes) -> list[str]:
        """Return the reasons that peers gave when they closed this node's connection with the rejection ``code``.

        The code is REMOVED if this node was removed from the cluster, or OUTDATED if its data directory is an older
        copy.
        """
        return [outbound.reason for outbound in self._outbound.values() if outbound.bye_code == code]

    @property
    def has_untried_peer(self) -> bool:
        """Whether the first attempt to connect to some peer has no result yet."""
        return any(
            not outbound.has_failed and self._get_usable(peer) is None for peer, outbound in self._outbound.items()
        )

    def find_failure(self, peer: str) -> str | None:
        """Return why the latest failed attempt or connection to a peer ended, or None if none has failed."""
        outbound = self._outbound.get(peer)
        return outbound.reason if outbound is not None and outbound.has_failed else None

    def statistics(self) -> dict[str, PeerState]:
        """Return each peer's reachability, the reason if it is unreachable, its queued bytes and its
        dropped messages.
        """
        by_peer: dict[str, PeerState] = {}
        for peer, outbound in self._outbound.items():
            connection = self._get_usable(peer)
            by_peer[peer] = {
                "reachable": connection is not None,
                "reason": None if connection is not None else outbound.reason,
                "waiting_bytes": 0 if connection is None else connection.protocol.send_queue.queued_bytes,
                "dropped": 0 if connection is None else connection.protocol.send_queue.dropped,
            }
        return by_peer

    def report(self) -> dict[str, PeerState]:
        """Return the state of each peer's connection, together with the reason why this node rejects the peer, if it
        does.

        The reason is in the fields ``refused`` and ``refused_kind``. A rejected node that is not in the peer list gets
        an entry with only those fields.
        """
        by_peer = self.statistics()
        for state in by_peer.values():
            state["refused"] = state["refused_kind"] = None
        for peer, rejection in self.rejections.current().items():
            by_peer.setdefault(peer, {}).update({"refused": rejection.text, "refused_kind": rejection.kind.value})
        return by_peer

    # ---- methods for the driver -------------------------------------------------------------------

    def due_ms(self, peer: str) -> int:
        """Return the monotonic time of the next attempt to connect to a disconnected peer."""
        return self._outbound[peer].backoff.due_ms

    def on_connecting(self, peer: str) -> None:
        """Record the start of a connection attempt. ``on_connected`` or ``on_outbound_closed`` must follow."""
        outbound = self._outbound[peer]
        outbound.is_refused, outbound.is_active = False, True
        outbound.backoff.on_attempt()

    def on_connected(self, peer: str) -> ConnectionHandle:
        """Create and return the handshake state for a connection that this node has just opened to ``peer``.

        The caller must call ``on_outbound_closed`` when the connection ends.
        """
        ident = attrs.evolve(self._callbacks.get_ident(), to_id=peer)
        connection = ConnectionHandle(
            self._new_protocol(Side.INITIATOR, ident), lambda: self._interrupt_outbound(peer), peer
        )
        self._outbound[peer].connection = connection
        return connection

    def on_outbound_closed(self, peer: str, reason: str | None, *, is_refused: bool = False) -> bool:
        """Record that an outbound connection or attempt has ended, and return whether to log that.

        The next attempt is scheduled, and the callbacks are notified if the peer has rejected this node, become
        unreachable or exited. An attempt that fails for the same reason as the previous one should not be logged.

        Args:
            reason: why it ended, or None if this node ended it.
            is_refused: the peer's address refused the connection.
        """
        outbound = self._outbound[peer]
        # A peer that rejects this node sends a final BYE frame with a reason. The frame also has a code if this node
        # was removed from the cluster or its data directory is outdated.
        code = b"" if outbound.connection is None else outbound.connection.protocol.bye_code
        if outbound.connection is not None:
            outbound.bye_code = code
            if (bye_reason := outbound.connection.protocol.bye_reason) is not None:
                self.on_rejected(peer, bye_reason)
        was_usable, outbound.connection = self._get_usable(peer) is not None, None
        outbound.backoff.on_closed()
        outbound.is_refused, outbound.is_active = is_refused, False
        # Log the loss of a working connection, but a repeated failure only if its reason has changed.
        should_log = reason is not None and (was_usable or reason != outbound.reason)
        if reason:
            outbound.reason, outbound.has_failed = reason, True
        if was_usable:
            self._callbacks.on_change(peer, False)
        self._notify_if_exited(peer)
        if outbound.is_leaving:
            del self._outbound[peer]
        if code:
            self.on_bye(code, outbound.reason)
        return should_log

    def on_accepted(self, stop: Callable[[], None]) -> ConnectionHandle:
        """Create and return the handshake state for a new inbound connection. ``stop`` closes that connection.

        The caller must call ``on_inbound_closed`` when the connection ends.
        """
        # At the limit, evict the oldest connection that has not started the handshake, or else the oldest of all.
        if len(self._unidentified) >= limits.PEER_UNAUTHENTICATED_MAX:
            silent = (candidate for candidate in self._unidentified if not candidate.protocol.has_peer_hello)
            oldest = next(silent, None) or next(iter(self._unidentified))
            del self._unidentified[oldest]
            oldest.close()
        connection = ConnectionHandle(self._new_protocol(Side.ACCEPTOR, self._callbacks.get_ident()), stop)
        self._unidentified[connection] = None
        return connection

    def on_inbound_closed(self, connection: ConnectionHandle) -> None:
        """Record that an inbound connection has closed."""
        self._unidentified.pop(connection, None)
        peer = connection.protocol.peer
        # Skip this if a newer connection from the same node has already replaced this one.
        if peer is not None and self._inbound.get(peer.node_id) is connection:
            del self._inbound[peer.node_id]
            self.on_inbound_gap(peer.node_id)
            self._notify_if_exited(peer.node_id)

    def receive(self, connection: ConnectionHandle, data: bytes) -> None:
        """Process a connection's incoming bytes, and pass its complete messages to ``on_message``.

        Exceptions from ``on_message`` propagate.

        Raises:
            ProtocolError: the caller must send the BYE frame and close the connection.
        """
        protocol = connection.protocol
        messages = protocol.receive(data)
        if protocol.peer is not None and not protocol.is_closed and not connection.is_identified:
            connection.is_identified = True
            if connection.target is None:  # The peer opened this connection.
                self._register_inbound(protocol.peer.node_id, connection)
            else:
                self._outbound[connection.target].backoff.on_established()
                self._callbacks.on_change(connection.target, True)
            connection.on_identified()
        for channel, message in messages:
            assert protocol.peer is not None
            if not protocol.is_closed:  # an earlier message may have closed it
                self._callbacks.on_message(protocol.peer, channel, message)

    # ---- internals --------------------------------------------------------------------------------

    def _new_protocol(self, side: Side, ident: Ident) -> PeerConnection:
        validate = self._validate_inbound if side is Side.ACCEPTOR else self._validate_and_record
        return PeerConnection(side, ident, self._secret, validate, self._clock, self._random)

    def _validate_inbound(self, ident: Ident) -> Rejection | None:
        return self._inbound_rejection or self._validate_and_record(ident)

    def _validate_and_record(self, ident: Ident) -> Rejection | None:
        rejection = self._callbacks.validate_peer(ident)
        if rejection is None:
            self.rejections.on_accepted(ident)
        else:
            self.rejections.on_rejected(ident, rejection.message, self._get_duplicate_activity_ms(ident))
        return rejection

    def _get_duplicate_activity_ms(self, ident: Ident) -> int | None:
        """Return when another connected broker with the same node ID last sent data, or None if there is none.

        The ID of its data directory (``incarnation``) distinguishes such a broker from ``ident``.
        """
        rival = self._inbound.get(ident.node_id)
        if rival is None or rival.protocol.peer is None or rival.protocol.peer.incarnation == ident.incarnation:
            return None
        return rival.protocol.last_received_ms

    def _get_usable(self, peer: str) -> ConnectionHandle | None:
        """Return the outbound connection to a peer if it is open and the peer has identified itself, or else None."""
        outbound = self._outbound.get(peer)
        if outbound is None or outbound.connection is None or not outbound.connection.is_identified:
            return None
        return outbound.connection

    def _register_inbound(self, peer: str, connection: ConnectionHandle) -> None:
        """Record an inbound connection, now that the handshake has shown that it comes from the node ``peer``.

        The connection replaces any older one from the same node. Nodes that are not in this node's peer list may
        connect too, but only ``UNLISTED_PEERS_MAX`` of them. Beyond that, the oldest such connection is closed.
        """
        self._unidentified.pop(connection, None)
        older = self._inbound.get(peer)
        self._inbound[peer] = connection
        if older is not None:
            older.close()
        self.on_inbound_gap(peer)
        unlisted = [name for name in self._inbound if name not in self._outbound]
        if len(unlisted) > UNLISTED_PEERS_MAX:
            self._inbound[unlisted[0]].close()
        outbound = self._outbound.get(peer)
        # The node is evidently running, so end any backoff or stalled attempt, which starts a new attempt now.
        if outbound is not None and outbound.backoff.on_inbound_connection():
            self._interrupt_outbound(peer)

    def _reconnect(self, outbound: OutboundPeer) -> None:
        """Close an outbound connection and reset its backoff, so that it is reopened soon."""
        if outbound.connection is not None:
            outbound.backoff.reset()
            outbound.connection.close()

    def _notify_if_exited(self, peer: str) -> None:
        """Call ``on_peer_exit`` if the peer's process has evidently exited.

        That is the case if its address refused the last connection attempt and no connection from it is still open.
        """
        outbound = self._outbound.get(peer)
        if outbound is not None and outbound.is_refused and peer not in self._inbound:
            self._callbacks.on_peer_exit(peer)
