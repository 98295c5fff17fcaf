"""Requests that only the leader answers, sent to another node: carried there, answered there, brought back.

Theory. Each connection of a client at a follower that needs the leader gets a connection of its own at the leader, made
of messages between the two nodes instead of a socket: the bytes in them are those of the protocol, and the leader's end
is a ``Connection`` like any other. So parked claims, grants that could not be delivered, pushes and bounds behave as
they do for a client that is there.

Rules
- A relayed connection has an id that never comes again, not in another life of either node: a late answer finds nobody.
- Every request that was relayed is answered once: by the leader, or here when the way to the leader is lost or another
  one leads. Then whether it was done is unknown, and the error says so; requests
  carry ids, so sending them again is safe.
- The client's end closes the leader's end, and the other way round. An end that cannot be told now is told later: the
  way back may be lost while the way there holds, and who waits behind it would not learn that its answer is lost.
- What is queued here for our clients leaves when the caller flushes the broker.
- A client that reads slowly is bounded where it always is, at its own connection.

Rejected: naming the client's requests anew for one shared connection (who waits for what must be kept twice, and a
client's end could not be told from a quiet one).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs

from tq import limits
from tq.broker.authn.authentication import PrincipalId, principal_id
from tq.broker.core.connection import Connection
from tq.broker.core.principal import FILE_ADMIN, UNRESTRICTED
from tq.broker.core.requester import Requester
from tq.errors import BrokerUnavailable, InternalError, NotLeader
from tq.model import cbor
from tq.protocol import messages as m
from tq.protocol.codec import REPLY_BIT, decode, encode
from tq.protocol.frames import FrameReader
from tq.system import Random

REQUEST: Final = 0  # [REQUEST, id, bytes, who?]: from the follower's client. who: [principal, address]
REPLY: Final = 1  # [REPLY, id, bytes]: of the leader
CLOSED: Final = 2  # [CLOSED, id]: by the client
DROPPED: Final = 3  # [DROPPED, id]: by the leader

EPOCH_BYTES: Final = 8
COUNTER_BYTES: Final = 8

Send = Callable[[str, bytes], bool]
"""(peer, message): queue it for the peer; False if it cannot be."""


@attrs.define(eq=False)
class OutgoingRelay:
    """A client of ours, at the leader."""

    id: bytes
    leader: str
    requester: Requester
    reader: FrameReader
    is_identified: bool = False  # the leader has its address
    in_flight: set[int] = attrs.field(factory=set)
    long_polls: set[int] = attrs.field(
        factory=set
    )  # of those: who waits for tasks or for others, and is owed no more than an end


class RelaySink:
    """What a ``Connection`` at the leader writes to (``connection.Way``)."""

    def __init__(self, send: Send, peer: str, id: bytes, closed: Callable[[], None]) -> None:
        self._send = send
        self._peer = peer
        self._id = id
        self._on_close = closed
        self.is_open = True

    def send(self, data: bytes | memoryview) -> int:
        """All or nothing. Raises BrokenPipeError: the peer cannot be reached, or has no room."""
        if not self._send(self._peer, cbor.dumps([REPLY, self._id, bytes(data)])):
            raise BrokenPipeError
        return len(data)

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self._on_close()


class Relay:
    """Both ends: for our clients towards the leader, and for the clients of others when we lead.

    Args:
        send: see ``Send``.
        open_connection: makes the leader's end, ready for requests, of a way back
            to the client, its address, and who it is;
            None: its node did not say.
        can_name: whether a node is new enough to be told who asks; None: it did not say yet.
    """

    def __init__(
        self,
        random: Random,
        send: Send,
        open_connection: Callable[[RelaySink, str, PrincipalId | None], Connection],
        supports_principals: Callable[[str], bool | None] = lambda _peer: False,
    ) -> None:
        self._epoch = random.bytes(EPOCH_BYTES)
        self._count = 0
        self._send = send
        self._open_connection = open_connection
        self._supports_principals = supports_principals
        self._outgoing: dict[bytes, OutgoingRelay] = {}
        self._by_requester: dict[Requester, OutgoingRelay] = {}
        self._incoming: dict[tuple[str, bytes], Connection] = {}
        self._in_flight_count = 0  # requests of our clients in flight, less parked claims
        self._unsent_closes: dict[tuple[str, int, bytes], None] = {}  # (peer, CLOSED or DROPPED, id), in order

    # ---- our clients ------------------------------------------------------------------------------

    def forward(self, leader: str, asker: Requester, message: m.Message) -> None:
        """Have ``leader`` answer it. Raises NotLeader and others: it cannot be reached now, nothing was done."""
        out = self._by_requester.get(asker)
        if out is not None and out.leader != leader:
            self._fail_in_flight(out, "the leader changed during the request")
            out = None
        if out is None:
            out = self._open(leader, asker)
        rid: int = message.rid  # type: ignore[attr-defined]  # every request has one
        who = [] if out.is_identified and asker.principal is UNRESTRICTED else self._identity_fields(leader, asker)
        if not self._send(leader, cbor.dumps([REQUEST, out.id, encode(message), *who])):
            raise NotLeader("this node cannot reach the leader. Nothing was changed. Try again", retry_after=0.1)
        out.is_identified = True
        out.in_flight.add(rid)
        if isinstance(message, m.ClaimTask | m.Hear) and message.wait_ms:
            out.long_polls.add(rid)
        else:
            self._in_flight_count += 1

    def on_leader_changed(self, leader: str | None) -> None:
        """What is in flight at any other node is answered: that one may never do it. None: nobody is heard to lead."""
        for out in [out for out in self._outgoing.values() if out.leader != leader]:
            why = "the leader changed" if leader is not None else "the leader was lost"
            self._fail_in_flight(out, f"{why} during the request")

    def resend_closes(self) -> None:
        """Tell the ends that could not be told. Call it now and then, and when a peer can be reached again."""
        if self._unsent_closes:
            unsent, self._unsent_closes = self._unsent_closes, {}
            for peer, kind, id in unsent:
                self._send_close(peer, kind, id)

    def on_peer_lost(self, peer: str) -> None:
        """Nothing can be sent to the peer now; what comes from it may still come, and finds nobody."""
        for out in [out for out in self._outgoing.values() if out.leader == peer]:
            self._fail_in_flight(out, "the connection to the leader was lost during the request")
        for (node, _id), connection in list(self._incoming.items()):
            if node == peer:
                connection.close()

    def on_message(self, peer: str, data: bytes) -> Connection | None:
        """A message of a peer. Returns the connection whose requests it brought: they wait to be read and answered.
        What it cannot be is a bug of ours at the other end, and stops the node."""
        match cbor.loads(data):
            case [int(kind), bytes(id), bytes(body)] if kind == REQUEST:
                return self._on_request(peer, id, body, f"a client of {peer}", None)
            case [int(kind), bytes(id), bytes(body), [str(who), str(address)]] if kind == REQUEST:
                return self._on_request(peer, id, body, f"{address} at {peer}", who)
            case [int(kind), bytes(id), bytes(body)] if kind == REPLY:
                self._on_reply(peer, id, body)
            case [int(kind), bytes(id)] if kind == CLOSED:
                connection = self._incoming.get((peer, id))
                if connection is not None:
                    connection.close()
                self._unsent_closes.pop((peer, DROPPED, id), None)  # it knows
            case [int(kind), bytes(id)] if kind == DROPPED:
                out = self._outgoing.get(id)
                if out is not None and out.leader == peer:
                    self._fail_in_flight(out, "the leader closed the connection during the request")
            case other:
                raise InternalError(f"node {peer} sent an unrecognized relay message: {str(other)[:80]!r}")
        return None

    @property
    def is_idle(self) -> bool:
        """No client of ours waits for something that the leader may be doing."""
        return not self._in_flight_count

    def statistics(self) -> dict[str, int]:
        """Clients of ours at the leader, and of other nodes here."""
        return {"outgoing": len(self._outgoing), "incoming": len(self._incoming)}

    # ---- inside -----------------------------------------------------------------------------------

    def _open(self, leader: str, asker: Requester) -> OutgoingRelay:
        self._count += 1
        id = self._epoch + self._count.to_bytes(COUNTER_BYTES)
        out = OutgoingRelay(id, leader, asker, FrameReader(limits.FRAME_BYTES_MAX))
        self._outgoing[id] = out
        self._by_requester[asker] = out
        asker.on_close[out] = lambda: self._on_client_closed(out)
        return out

    def _identity_fields(self, leader: str, asker: Requester) -> list[object]:
        """Who has shown a key is named with each request: the leader may have parted with him, and would take the next
        one for that of somebody new. An older leader judges nobody, and stops at a message that it does not know."""
        can_name = self._supports_principals(leader)
        if can_name:
            return [[principal_id(asker.principal), asker.peer]]
        if asker.principal is UNRESTRICTED or (can_name is False and asker.principal is FILE_ADMIN):
            return []
        raise BrokerUnavailable(
            f"cannot forward the request: the leader, {leader}, has not confirmed yet that its tq version supports "
            "API keys. Nothing was changed",
            retry_after=0.1,
        )

    def _on_client_closed(self, out: OutgoingRelay) -> None:
        self._remove(out)
        self._send_close(out.leader, CLOSED, out.id)

    def _send_close(self, peer: str, kind: int, id: bytes) -> None:
        if not self._send(peer, cbor.dumps([kind, id])):
            self._unsent_closes[peer, kind, id] = None

    def _remove(self, out: OutgoingRelay) -> None:
        self._in_flight_count -= len(out.in_flight) - len(out.long_polls)
        del self._outgoing[out.id]
        del self._by_requester[out.requester]
        out.requester.on_close.pop(out, None)

    def _fail_in_flight(self, out: OutgoingRelay, why: str) -> None:
        self._remove(out)
        self._send_close(out.leader, CLOSED, out.id)
        error = BrokerUnavailable(
            f"the outcome of the request is unknown: {why}. It is safe to send it again with the same IDs",
            retry_after=0,
        )
        for rid in sorted(out.in_flight):
            out.requester.send_error(rid, error)

    def _on_reply(self, peer: str, id: bytes, body: bytes) -> None:
        out = self._outgoing.get(id)
        if out is None or out.leader != peer:
            return  # the client has left, or was answered otherwise
        out.reader.receive(body)
        while (frame := out.reader.next_frame()) is not None:
            message: Any = decode(*frame)
            if isinstance(message, m.GoAway):
                continue  # the leader stops, not this node: its other answers and DROPPED say the rest
            if message.TYPE & REPLY_BIT and message.rid in out.in_flight:
                out.in_flight.discard(message.rid)
                self._in_flight_count -= message.rid not in out.long_polls
                out.long_polls.discard(message.rid)
            out.requester.send(message)

    def _on_request(self, peer: str, id: bytes, body: bytes, address: str, who: PrincipalId | None) -> Connection:
        connection = self._incoming.get((peer, id))
        if connection is None:
            key = (peer, id)
            way = RelaySink(self._send, peer, id, lambda: self._on_incoming_closed(key))
            connection = self._incoming[key] = self._open_connection(way, address, who)
        connection.protocol.receive_data(body)
        return connection

    def _on_incoming_closed(self, key: tuple[str, bytes]) -> None:
        self._incoming.pop(key, None)
        peer, id = key
        self._send_close(peer, DROPPED, id)
