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
from tq.raft.transport.peer_connection import Ident, Judge, Link, Rejection
from tq.raft.transport.reconnect import Redial
from tq.raft.transport.rejected_peers import Refusals
from tq.system import Clock, Random

GUESTS_MAX: Final = 32
"""Nodes that have dialed this one, and that it has no reason to dial, such as new ones: the oldest has to go."""

OnMessage = Callable[[Ident, int, bytes], None]
"""(who says it, channel, message). A ProtocolError of it ends the connection, anything else the node."""
OnChange = Callable[[str, bool], None]
"""(peer, whether messages can be sent to it now)."""
OnGone = Callable[[str], None]
"""(peer): its process ended. Nobody listens at its address, and all that came from it has been given out."""


def _nothing() -> None:
    """Until there is something to do."""


@attrs.define(eq=False)
class Connection:
    """
    Attributes:
        stop: makes whoever moves the bytes end it; may be called more than once, and from within ``PeerTable.receive``.
        to: the peer that was dialed; None: it came from outside.
        flush: sends what the link has to say, as far as that goes at once.
        known: called once, when the peer is.
    """

    link: Link
    stop: Callable[[], None]
    to: str | None = None
    flush: Callable[[], None] = _nothing
    known: Callable[[], None] = _nothing
    is_known: bool = False

    def end(self) -> None:
        """Nothing more is said or heard on it."""
        self.link.is_over = True
        self.stop()


@attrs.define(eq=False)
class Dialed:
    """The way to one peer."""

    redial: Redial
    connection: Connection | None = None
    reason: str = NOT_TRIED  # why it cannot be reached
    is_refused: bool = False  # the last try found nobody who listens there
    is_tried: bool = False  # a try or a connection is under way
    is_leaving: bool = False  # it is no peer any more when that has ended
    farewell_code: bytes = b""  # of its last one; see ``Link``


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
        self, *, me: Callable[[], Ident], peers: Iterable[str], secret: bytes, judge: Judge, on_message: OnMessage,
        on_change: OnChange, on_gone: OnGone, stop: Callable[[str], None], clock: Clock, random: Random,
    ) -> None:  # fmt: skip
        self.on_farewell: Callable[[bytes, str], None] = lambda _code, _words: None
        self.on_rejected: Callable[[str, str], None] = lambda _peer, _reason: None
        self.refusals = Refusals(clock)
        self._me = me
        self._secret = secret
        self._judge = judge
        self._on_message = on_message
        self._on_change = on_change
        self._on_gone = on_gone
        self._stop = stop
        self._clock = clock
        self._random = random
        self._dialed = {peer: Dialed(Redial(clock, random)) for peer in peers}
        self._heard: dict[str, Connection] = {}  # on which each peer talks to us
        self._strangers: dict[Connection, None] = {}  # the oldest first

    @property
    def peers(self) -> list[str]:
        return [peer for peer, dialed in self._dialed.items() if not dialed.is_leaving]

    def set_peers(self, peers: Iterable[str]) -> None:
        """The others are these now."""
        wanted = set(peers)
        for peer in sorted(wanted - self._dialed.keys()):
            self._dialed[peer] = Dialed(Redial(self._clock, self._random))
        for peer, dialed in list(self._dialed.items()):
            dialed.is_leaving = peer not in wanted
            if dialed.is_leaving and not dialed.is_tried:
                del self._dialed[peer]
            elif dialed.is_leaving:
                self._stop(peer)

    # ---- for the node -----------------------------------------------------------------------------

    def send(self, peer: str, channel: int, message: bytes, *, urgent: bool = False) -> bool:
        """Queue a message. False: the peer cannot be reached now or reads too slowly, and nothing was taken."""
        connection = self._usable(peer)
        if connection is None:
            return False
        taken = connection.link.outbox.push(channel, message, urgent=urgent)
        connection.flush()
        return taken

    def introduce_again(self) -> None:
        """What this node says of itself has changed: every dialed connection begins anew with it."""
        for dialed in self._dialed.values():
            self._begin_anew(dialed)

    def hear_again(self) -> None:
        """Whoever has dialed this node does so anew, and says who it is."""
        for connection in list(self._heard.values()):
            connection.end()

    def tell_marks(self) -> None:
        """This node has drawn another mark."""
        marks = self._me().marks
        for connection in map(self._usable, self._dialed):
            if connection is not None and marks is not None:
                connection.link.tell_marks(marks)
                connection.flush()

    def drop(self, is_refused: Callable[[Ident], bool]) -> None:
        """End connections with who is refused now; nothing that they sent is given out any more."""
        for connection in list(self._heard.values()):
            if connection.link.peer is not None and is_refused(connection.link.peer):
                connection.end()
        for dialed in self._dialed.values():
            peer = None if dialed.connection is None else dialed.connection.link.peer
            if peer is not None and is_refused(peer):
                self._begin_anew(dialed)

    @property
    def reachable(self) -> list[str]:
        return [peer for peer in self._dialed if self._usable(peer) is not None]

    def farewells(self, code: bytes) -> list[str]:
        """Of those who last said that this node is REMOVED, or OUTDATED: in words."""
        return [dialed.reason for dialed in self._dialed.values() if dialed.farewell_code == code]

    def statistics(self) -> dict[str, dict[str, object]]:
        """By peer: whether it can be reached, why not, bytes that wait, messages dropped for want of room."""
        found: dict[str, dict[str, object]] = {}
        for peer, dialed in self._dialed.items():
            connection = self._usable(peer)
            found[peer] = {
                "reachable": connection is not None,
                "reason": None if connection is not None else dialed.reason,
                "waiting_bytes": 0 if connection is None else connection.link.outbox.waiting_bytes,
                "dropped": 0 if connection is None else connection.link.outbox.dropped,
            }
        return found

    def report(self) -> dict[str, dict[str, Any]]:
        """Return ``statistics`` together with the current rejections, including those of nodes that are not peers."""
        found = {peer: {**way, "refused": None, "refused_kind": None} for peer, way in self.statistics().items()}
        for peer, refusal in self.refusals.current().items():
            found.setdefault(peer, {}).update(refused=refusal.text, refused_kind=refusal.kind.value)
        return found

    # ---- for who moves the bytes ------------------------------------------------------------------

    def due_ms(self, peer: str) -> int:
        """When to dial it, by the monotonic clock, while it is not dialed."""
        return self._dialed[peer].redial.due_ms

    def dials(self, peer: str) -> None:
        """A try begins: ``connected`` or ``ended`` follows."""
        dialed = self._dialed[peer]
        dialed.is_refused, dialed.is_tried = False, True
        dialed.redial.begins()

    def connected(self, peer: str) -> Connection:
        """Bytes can be moved; ``ended`` follows."""
        ident = attrs.evolve(self._me(), to_id=peer)
        connection = Connection(self._new_link(Side.DIALER, ident), lambda: self._stop(peer), peer)
        self._dialed[peer].connection = connection
        return connection

    def ended(self, peer: str, reason: str | None, *, is_refused: bool = False) -> bool:
        """The try, or the connection that was dialed, is over. Returns whether that is worth a word.

        Args:
            reason: None if it ends from here.
            is_refused: nobody listens there.
        """
        dialed = self._dialed[peer]
        code = b"" if dialed.connection is None else dialed.connection.link.farewell_code
        if dialed.connection is not None:
            dialed.farewell_code = code
            if (farewell := dialed.connection.link.farewell_heard) is not None:
                self.on_rejected(peer, farewell)
        was_usable, dialed.connection = self._usable(peer) is not None, None
        dialed.redial.ended()
        dialed.is_refused, dialed.is_tried = is_refused, False
        is_news = reason is not None and (was_usable or reason != dialed.reason)
        dialed.reason = reason or dialed.reason
        if was_usable:
            self._on_change(peer, False)
        self._tell_gone(peer)
        if dialed.is_leaving:
            del self._dialed[peer]
        if code:
            self.on_farewell(code, dialed.reason)
        return is_news

    def accepted(self, stop: Callable[[], None]) -> Connection:
        """Somebody has dialed us; ``left`` follows."""
        if len(self._strangers) >= limits.PEER_STRANGERS_MAX:
            silent = (stranger for stranger in self._strangers if not stranger.link.is_greeted)
            oldest = next(silent, None) or next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.end()
        connection = Connection(self._new_link(Side.ACCEPTOR, self._me()), stop)
        self._strangers[connection] = None
        return connection

    def left(self, connection: Connection) -> None:
        """One that was accepted is over."""
        self._strangers.pop(connection, None)
        peer = connection.link.peer
        if peer is not None and self._heard.get(peer.node_id) is connection:
            del self._heard[peer.node_id]
            self._tell_gone(peer.node_id)

    def receive(self, connection: Connection, data: bytes) -> None:
        """What came on it. Raises what ``on_message`` does, and ProtocolError: it is
        over, and the last word is ``farewell``."""
        link = connection.link
        for channel, message in link.receive(data):
            assert link.peer is not None
            if not link.is_over:  # by what the message before it brought
                self._on_message(link.peer, channel, message)
        if link.peer is not None and not link.is_over and not connection.is_known:
            connection.is_known = True
            if connection.to is None:
                self._hear(link.peer.node_id, connection)
            else:
                self._dialed[connection.to].redial.is_usable()
                self._on_change(connection.to, True)
            connection.known()

    # ---- inside -----------------------------------------------------------------------------------

    def _new_link(self, side: Side, ident: Ident) -> Link:
        return Link(side, ident, self._secret, self._check, self._clock, self._random)

    def _check(self, ident: Ident) -> Rejection | None:
        """Return the verdict of ``judge``, and record it."""
        rejection = self._judge(ident)
        if rejection is None:
            self.refusals.accepted(ident)
        else:
            self.refusals.rejected(ident, rejection.message, self._rival_heard_ms(ident))
        return rejection

    def _rival_heard_ms(self, ident: Ident) -> int | None:
        """Return when data last arrived from another data directory that is connected under the same name."""
        rival = self._heard.get(ident.node_id)
        if rival is None or rival.link.peer is None or rival.link.peer.incarnation == ident.incarnation:
            return None
        return rival.link.heard_ms

    def _usable(self, peer: str) -> Connection | None:
        dialed = self._dialed.get(peer)
        if dialed is None or dialed.connection is None or not dialed.connection.is_known:
            return None
        return dialed.connection

    def _hear(self, peer: str, connection: Connection) -> None:
        """``peer`` has dialed us: it is there."""
        self._strangers.pop(connection, None)
        older = self._heard.get(peer)
        self._heard[peer] = connection
        if older is not None:
            older.end()
        guests = [name for name in self._heard if name not in self._dialed]
        if len(guests) > GUESTS_MAX:
            self._heard[guests[0]].end()
        dialed = self._dialed.get(peer)
        if dialed is not None and dialed.redial.peer_is_there():
            self._stop(peer)

    def _begin_anew(self, dialed: Dialed) -> None:
        if dialed.connection is not None:
            dialed.redial.begin_anew()
            dialed.connection.end()

    def _tell_gone(self, peer: str) -> None:
        dialed = self._dialed.get(peer)
        if dialed is not None and dialed.is_refused and peer not in self._heard:
            self._on_gone(peer)
