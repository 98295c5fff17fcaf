"""Who of the other nodes is connected: decided here, without a socket. The shell (shell.py) and the simulator
(tq/sim/peers.py) both drive it: they make connections, move bytes, wait, and tell what became of it.

- Each node dials each other one again and again; redial.py says when.
- Who dials us is a stranger until it has said who it is. Strangers are bounded in number, and in time. At the bound,
  who comes next gets in and the oldest has to go, those first that have said nothing of our protocol. A peer says it at
  once and is known a moment later, so however many knock and wait, its turn does not come. (To refuse the newest, or to
  let them wait, is what would keep a peer out.)
- A known peer that dials again replaces its older connection, which may be half open.
- **A peer is gone** if its machine answers that nobody listens there, and no connection is left on which something
  could come from it. That is told again with each try.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import attrs

from tq import limits
from tq.model.enums import NOT_TRIED
from tq.raft.transport.handshake import Side
from tq.raft.transport.peer_connection import Ident, PeerConnection, PeerValidator, Rejection
from tq.raft.transport.reconnect import ReconnectBackoff
from tq.raft.transport.rejected_peers import RejectedPeers
from tq.system import Clock, Random

UNLISTED_PEERS_MAX: Final = 32
"""Nodes that have dialed this one, and that it has no reason to dial, such as new ones: the oldest has to go."""

OnMessage = Callable[[Ident, int, bytes], None]
"""(who says it, channel, message). A ProtocolError of it ends the connection, anything else the node."""
OnChange = Callable[[str, bool], None]
"""(peer, whether messages can be sent to it now)."""
OnPeerExit = Callable[[str], None]
"""(peer): its process ended. Nobody listens at its address, and all that came from it has been given out."""


def _do_nothing() -> None:
    """Until there is something to do."""


@attrs.define(eq=False)
class ConnectionHandle:
    """
    Attributes:
        stop: makes whoever moves the bytes end it; may be called more than once, and from within ``PeerTable.receive``.
        to: the peer that was dialed; None: it came from outside.
        flush: sends what the link has to say, as far as that goes at once.
        known: called once, when the peer is.
    """

    protocol: PeerConnection
    stop: Callable[[], None]
    target: str | None = None
    flush: Callable[[], None] = _do_nothing
    on_identified: Callable[[], None] = _do_nothing
    is_identified: bool = False

    def close(self) -> None:
        """Nothing more is said or heard on it."""
        self.protocol.is_closed = True
        self.stop()


@attrs.define(eq=False)
class OutboundPeer:
    """The way to one peer."""

    backoff: ReconnectBackoff
    connection: ConnectionHandle | None = None
    reason: str = NOT_TRIED  # why it cannot be reached
    is_refused: bool = False  # the last try found nobody who listens there
    is_active: bool = False  # a try or a connection is under way
    is_leaving: bool = False  # it is no peer any more when that has ended
    bye_code: bytes = b""  # of its last one; see ``Link``


class PeerTable:
    """
    Args:
        me: this node as it is now; ``to_id`` is filled in here.
        peers: ids of the others.
        judge: see ``link.Judge``.
        stop: (peer): ends the pause, the try or the connection that is under way there:
            it is dialed again when ``due_ms`` says.

    Attributes:
        on_farewell: called when another node says that this one is REMOVED, or OUTDATED, with its words.
        on_rejected: called with a peer that has closed a connection dialed from here, and the reason that it gave.
        refusals: the nodes that ``judge`` currently rejects.
    """

    def __init__(
        self, *, get_ident: Callable[[], Ident], peers: Iterable[str], secret: bytes, validate_peer: PeerValidator, on_message: OnMessage,
        on_change: OnChange, on_peer_exit: OnPeerExit, stop: Callable[[str], None], clock: Clock, random: Random,
    ) -> None:  # fmt: skip
        self.on_bye: Callable[[bytes, str], None] = lambda _code, _words: None
        self.on_rejected: Callable[[str, str], None] = lambda _peer, _reason: None
        self.rejections = RejectedPeers(clock)
        self._get_ident = get_ident
        self._secret = secret
        self._validate_peer = validate_peer
        self._on_message = on_message
        self._on_change = on_change
        self._on_peer_exit = on_peer_exit
        self._stop = stop
        self._clock = clock
        self._random = random
        self._outbound = {peer: OutboundPeer(ReconnectBackoff(clock, random)) for peer in peers}
        self._inbound: dict[str, ConnectionHandle] = {}  # on which each peer talks to us
        self._unidentified: dict[ConnectionHandle, None] = {}  # the oldest first

    @property
    def peers(self) -> list[str]:
        return [peer for peer, dialed in self._outbound.items() if not dialed.is_leaving]

    def set_peers(self, peers: Iterable[str]) -> None:
        """The others are these now."""
        wanted = set(peers)
        for peer in sorted(wanted - self._outbound.keys()):
            self._outbound[peer] = OutboundPeer(ReconnectBackoff(self._clock, self._random))
        for peer, dialed in list(self._outbound.items()):
            dialed.is_leaving = peer not in wanted
            if dialed.is_leaving and not dialed.is_active:
                del self._outbound[peer]
            elif dialed.is_leaving:
                self._stop(peer)

    # ---- for the node -----------------------------------------------------------------------------

    def send(self, peer: str, channel: int, message: bytes, *, urgent: bool = False) -> bool:
        """Queue a message. False: the peer cannot be reached now or reads too slowly, and nothing was taken."""
        connection = self._get_usable(peer)
        if connection is None:
            return False
        taken = connection.protocol.send_queue.push(channel, message, urgent=urgent)
        connection.flush()
        return taken

    def reconnect_outbound(self) -> None:
        """What this node says of itself has changed: every dialed connection begins anew with it."""
        for dialed in self._outbound.values():
            self._reconnect(dialed)

    def close_inbound(self) -> None:
        """Whoever has dialed this node does so anew, and says who it is."""
        for connection in list(self._inbound.values()):
            connection.close()

    def broadcast_tokens(self) -> None:
        """This node has drawn another mark."""
        marks = self._get_ident().rollback_tokens
        for connection in map(self._get_usable, self._outbound):
            if connection is not None and marks is not None:
                connection.protocol.send_tokens(marks)
                connection.flush()

    def disconnect_rejected(self, is_refused: Callable[[Ident], bool]) -> None:
        """End connections with who is refused now; nothing that they sent is given out any more."""
        for connection in list(self._inbound.values()):
            if connection.protocol.peer is not None and is_refused(connection.protocol.peer):
                connection.close()
        for dialed in self._outbound.values():
            peer = None if dialed.connection is None else dialed.connection.protocol.peer
            if peer is not None and is_refused(peer):
                self._reconnect(dialed)

    @property
    def reachable(self) -> list[str]:
        return [peer for peer in self._outbound if self._get_usable(peer) is not None]

    def get_bye_reasons(self, code: bytes) -> list[str]:
        """Of those who last said that this node is REMOVED, or OUTDATED: in words."""
        return [dialed.reason for dialed in self._outbound.values() if dialed.bye_code == code]

    def statistics(self) -> dict[str, dict[str, object]]:
        """By peer: whether it can be reached, why not, bytes that wait, messages dropped for want of room."""
        found: dict[str, dict[str, object]] = {}
        for peer, dialed in self._outbound.items():
            connection = self._get_usable(peer)
            found[peer] = {
                "reachable": connection is not None,
                "reason": None if connection is not None else dialed.reason,
                "waiting_bytes": 0 if connection is None else connection.protocol.send_queue.queued_bytes,
                "dropped": 0 if connection is None else connection.protocol.send_queue.dropped,
            }
        return found

    def report(self) -> dict[str, dict[str, Any]]:
        """Return ``statistics`` together with the current rejections, including those of nodes that are not peers."""
        found = {peer: {**way, "refused": None, "refused_kind": None} for peer, way in self.statistics().items()}
        for peer, refusal in self.rejections.current().items():
            found.setdefault(peer, {}).update(refused=refusal.text, refused_kind=refusal.kind.value)
        return found

    # ---- for who moves the bytes ------------------------------------------------------------------

    def due_ms(self, peer: str) -> int:
        """When to dial it, by the monotonic clock, while it is not dialed."""
        return self._outbound[peer].backoff.due_ms

    def on_connecting(self, peer: str) -> None:
        """A try begins: ``connected`` or ``ended`` follows."""
        dialed = self._outbound[peer]
        dialed.is_refused, dialed.is_active = False, True
        dialed.backoff.on_attempt()

    def on_connected(self, peer: str) -> ConnectionHandle:
        """Bytes can be moved; ``ended`` follows."""
        ident = attrs.evolve(self._get_ident(), to_id=peer)
        connection = ConnectionHandle(self._new_protocol(Side.INITIATOR, ident), lambda: self._stop(peer), peer)
        self._outbound[peer].connection = connection
        return connection

    def on_outbound_closed(self, peer: str, reason: str | None, *, is_refused: bool = False) -> bool:
        """The try, or the connection that was dialed, is over. Returns whether that is worth a word.

        Args:
            reason: None if it ends from here.
            is_refused: nobody listens there.
        """
        dialed = self._outbound[peer]
        code = b"" if dialed.connection is None else dialed.connection.protocol.bye_code
        if dialed.connection is not None:
            dialed.bye_code = code
            if (farewell := dialed.connection.protocol.bye_reason) is not None:
                self.on_rejected(peer, farewell)
        was_usable, dialed.connection = self._get_usable(peer) is not None, None
        dialed.backoff.on_closed()
        dialed.is_refused, dialed.is_active = is_refused, False
        is_news = reason is not None and (was_usable or reason != dialed.reason)
        dialed.reason = reason or dialed.reason
        if was_usable:
            self._on_change(peer, False)
        self._notify_if_exited(peer)
        if dialed.is_leaving:
            del self._outbound[peer]
        if code:
            self.on_bye(code, dialed.reason)
        return is_news

    def on_accepted(self, stop: Callable[[], None]) -> ConnectionHandle:
        """Somebody has dialed us; ``left`` follows."""
        if len(self._unidentified) >= limits.PEER_UNAUTHENTICATED_MAX:
            silent = (stranger for stranger in self._unidentified if not stranger.protocol.has_peer_hello)
            oldest = next(silent, None) or next(iter(self._unidentified))
            del self._unidentified[oldest]
            oldest.close()
        connection = ConnectionHandle(self._new_protocol(Side.ACCEPTOR, self._get_ident()), stop)
        self._unidentified[connection] = None
        return connection

    def on_inbound_closed(self, connection: ConnectionHandle) -> None:
        """One that was accepted is over."""
        self._unidentified.pop(connection, None)
        peer = connection.protocol.peer
        if peer is not None and self._inbound.get(peer.node_id) is connection:
            del self._inbound[peer.node_id]
            self._notify_if_exited(peer.node_id)

    def receive(self, connection: ConnectionHandle, data: bytes) -> None:
        """What came on it. Raises what ``on_message`` does, and ProtocolError: it is
        over, and the last word is ``farewell``."""
        link = connection.protocol
        for channel, message in link.receive(data):
            assert link.peer is not None
            if not link.is_closed:  # by what the message before it brought
                self._on_message(link.peer, channel, message)
        if link.peer is not None and not link.is_closed and not connection.is_identified:
            connection.is_identified = True
            if connection.target is None:
                self._register_inbound(link.peer.node_id, connection)
            else:
                self._outbound[connection.target].backoff.on_established()
                self._on_change(connection.target, True)
            connection.on_identified()

    # ---- inside -----------------------------------------------------------------------------------

    def _new_protocol(self, side: Side, ident: Ident) -> PeerConnection:
        return PeerConnection(side, ident, self._secret, self._validate_and_record, self._clock, self._random)

    def _validate_and_record(self, ident: Ident) -> Rejection | None:
        """Return the verdict of ``judge``, and record it."""
        rejection = self._validate_peer(ident)
        if rejection is None:
            self.rejections.on_accepted(ident)
        else:
            self.rejections.on_rejected(ident, rejection.message, self._get_duplicate_activity_ms(ident))
        return rejection

    def _get_duplicate_activity_ms(self, ident: Ident) -> int | None:
        """Return when data last arrived from another data directory that is connected under the same name."""
        rival = self._inbound.get(ident.node_id)
        if rival is None or rival.protocol.peer is None or rival.protocol.peer.incarnation == ident.incarnation:
            return None
        return rival.protocol.last_received_ms

    def _get_usable(self, peer: str) -> ConnectionHandle | None:
        dialed = self._outbound.get(peer)
        if dialed is None or dialed.connection is None or not dialed.connection.is_identified:
            return None
        return dialed.connection

    def _register_inbound(self, peer: str, connection: ConnectionHandle) -> None:
        """``peer`` has dialed us: it is there."""
        self._unidentified.pop(connection, None)
        older = self._inbound.get(peer)
        self._inbound[peer] = connection
        if older is not None:
            older.close()
        guests = [name for name in self._inbound if name not in self._outbound]
        if len(guests) > UNLISTED_PEERS_MAX:
            self._inbound[guests[0]].close()
        dialed = self._outbound.get(peer)
        if dialed is not None and dialed.backoff.on_inbound_connection():
            self._stop(peer)

    def _reconnect(self, dialed: OutboundPeer) -> None:
        if dialed.connection is not None:
            dialed.backoff.reset()
            dialed.connection.close()

    def _notify_if_exited(self, peer: str) -> None:
        dialed = self._outbound.get(peer)
        if dialed is not None and dialed.is_refused and peer not in self._inbound:
            self._on_peer_exit(peer)
