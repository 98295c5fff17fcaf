"""Tests for the peer table, with bytes moved manually instead of through sockets."""

import attrs
import pytest

from tq import limits
from tq.errors import ProtocolError
from tq.raft.transport.frames import CHANNEL_RAFT
from tq.raft.transport.handshake import MAGIC, NONCE_BYTES, VERSION
from tq.raft.transport.peer_connection import Ident
from tq.raft.transport.peer_table import UNLISTED_PEERS_MAX, ConnectionHandle, PeerCallbacks, PeerTable
from tq.raft.transport.reconnect import STALLED_ATTEMPT_MS
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom

GREETING = MAGIC + VERSION.to_bytes(2) + bytes(NONCE_BYTES)


class Node:
    """A node that records its peer table's events and the connections that the table closed."""

    def __init__(self, name: str, clock: VirtualClock, *peers: str) -> None:
        self.notifications: list[object] = []
        self.stopped: list[object] = []
        callbacks = PeerCallbacks(
            get_ident=lambda: Ident(b"c" * 16, name, b"i" * 16, ""),
            validate_peer=lambda _: None,
            on_message=lambda ident, channel, message: self.notifications.append((ident.node_id, channel, message)),
            on_change=lambda peer, is_reachable: self.notifications.append((peer, is_reachable)),
            on_peer_exit=lambda peer: self.notifications.append((peer, "gone")),
        )
        self.table = PeerTable(
            callbacks,
            peers=peers,
            secret=b"s" * 32,
            stop=self.stopped.append,
            clock=clock,
            random=SeededRandom(int(name[1:])),
        )

    def accepted(self) -> ConnectionHandle:
        connection = self.table.on_accepted(lambda: self.stopped.append(connection))
        return connection


class Pair:
    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.n1, self.n2 = Node("n1", self.clock, "n2"), Node("n2", self.clock, "n1")

    def connect(self, initiator: Node, acceptor: Node) -> tuple[ConnectionHandle, ConnectionHandle]:
        (peer,) = initiator.table.peers
        initiator.table.on_connecting(peer)
        ends = initiator.table.on_connected(peer), acceptor.accepted()
        self.move(initiator, acceptor, ends)
        return ends

    def move(self, initiator: Node, acceptor: Node, ends: tuple[ConnectionHandle, ConnectionHandle]) -> None:
        while (outbound := ends[0].protocol.data_to_send()) + (back := ends[1].protocol.data_to_send()):
            acceptor.table.receive(ends[1], outbound)
            initiator.table.receive(ends[0], back)


def test_gap_is_reported_before_each_inbound_connection_and_after_its_end() -> None:
    pair = Pair()
    seen = pair.n2.notifications
    pair.n2.table.on_inbound_gap = lambda peer: seen.append((peer, "gap"))
    replaced = pair.connect(pair.n1, pair.n2)[1]
    # The sender writes as soon as it may, so its message can arrive together with the end of its handshake.
    pair.n1.table.on_outbound_closed("n2", "reset")
    pair.n1.table._callbacks = attrs.evolve(
        pair.n1.table._callbacks, on_change=lambda peer, _is_up: pair.n1.table.send(peer, CHANNEL_RAFT, b"first")
    )
    current = pair.connect(pair.n1, pair.n2)[1]
    pair.n2.table.on_inbound_closed(replaced)
    assert seen == [("n1", "gap"), ("n1", "gap"), ("n1", CHANNEL_RAFT, b"first")]
    pair.n2.table.on_inbound_closed(current)
    assert seen[3:] == [("n1", "gap")]


def test_messages_use_outbound_connection() -> None:
    pair = Pair()
    assert not pair.n1.table.send("n2", CHANNEL_RAFT, b"too early")
    ends = pair.connect(pair.n1, pair.n2)
    assert pair.n1.table.send("n2", CHANNEL_RAFT, b"hello")
    assert not pair.n2.table.send("n1", CHANNEL_RAFT, b"that way is not open")
    pair.move(pair.n1, pair.n2, ends)
    assert (pair.n1.notifications, pair.n2.notifications) == ([("n2", True)], [("n1", CHANNEL_RAFT, b"hello")])
    assert pair.n1.table.on_outbound_closed("n2", "the peer closed it")
    assert pair.n1.notifications[-1] == ("n2", False)
    assert pair.n1.table.statistics()["n2"]["reason"] == "the peer closed it"


def test_reconnect_replaces_older_connection() -> None:
    pair = Pair()
    _, older = pair.connect(pair.n1, pair.n2)
    pair.n1.table.on_outbound_closed("n2", None)
    ends = pair.connect(pair.n1, pair.n2)
    assert older.protocol.is_closed
    assert older in pair.n2.stopped
    pair.n2.table.on_inbound_closed(older)
    pair.n1.table.send("n2", CHANNEL_RAFT, b"hello")
    pair.move(pair.n1, pair.n2, ends)
    assert pair.n2.notifications == [("n1", CHANNEL_RAFT, b"hello")]


def test_peer_exit_needs_refused_connect_and_no_inbound() -> None:
    pair = Pair()
    _, received = pair.connect(pair.n2, pair.n1)
    pair.n1.table.on_connecting("n2")
    pair.n1.table.on_outbound_closed("n2", "refused", is_refused=True)
    assert pair.n1.notifications == []
    pair.n1.table.on_inbound_closed(received)
    assert pair.n1.notifications == [("n2", "gone")]
    pair.n1.table.on_connecting("n2")
    pair.n1.table.on_outbound_closed("n2", "refused", is_refused=True)
    assert pair.n1.notifications == [("n2", "gone")] * 2
    pair.n1.table.on_connecting("n2")
    pair.n1.table.on_outbound_closed("n2", "no answer")
    assert pair.n1.notifications == [("n2", "gone")] * 2


@pytest.mark.parametrize(("waits_ms", "stopped"), [(STALLED_ATTEMPT_MS - 1, []), (STALLED_ATTEMPT_MS, ["n2"])])
def test_stalled_connect_is_abandoned_on_inbound_connection(waits_ms: int, stopped: list[str]) -> None:
    pair = Pair()
    pair.n1.table.on_connecting("n2")
    pair.clock.advance_ms(waits_ms)
    pair.connect(pair.n2, pair.n1)
    assert pair.n1.stopped == stopped


def test_newly_rejected_peer_is_disconnected() -> None:
    pair = Pair()
    outbound, back = pair.connect(pair.n1, pair.n2), pair.connect(pair.n2, pair.n1)
    pair.n2.table.send("n1", CHANNEL_RAFT, b"under way")
    pair.n1.table.disconnect_rejected(lambda ident: ident.node_id == "n2")
    pair.move(pair.n2, pair.n1, back)
    assert (pair.n1.notifications, pair.n1.stopped) == ([("n2", True)], [back[1], "n2"])
    assert outbound[0].protocol.is_closed


@pytest.mark.parametrize("data", [b"", GREETING])
def test_unauthenticated_connections_do_not_block_peers(data: bytes) -> None:
    """This holds for any number of connections that never authenticate."""
    pair = Pair()
    unauthenticated = [pair.n2.accepted() for _ in range(limits.PEER_UNAUTHENTICATED_MAX)]
    for connection in unauthenticated:
        if data:
            pair.n2.table.receive(connection, data)
    pair.connect(pair.n1, pair.n2)
    assert pair.n1.table.reachable == ["n2"]
    assert pair.n2.stopped == [unauthenticated[0], "n1"]
    for _ in range(2 * limits.PEER_UNAUTHENTICATED_MAX):  # an authenticated peer is not throttled
        pair.n2.accepted()
    assert pair.n1.table.send("n2", CHANNEL_RAFT, b"still here")


def test_silent_connections_are_evicted_first() -> None:
    pair = Pair()
    unauthenticated = [pair.n2.accepted() for _ in range(limits.PEER_UNAUTHENTICATED_MAX)]
    pair.n2.table.receive(unauthenticated[0], GREETING)
    with pytest.raises(ProtocolError):
        pair.n2.table.receive(unauthenticated[1], b"GET / HTTP/1.1\r\n\r\n")
    pair.n2.table.on_inbound_closed(unauthenticated[1])
    pair.n2.accepted()
    pair.n2.accepted()
    assert pair.n2.stopped == [unauthenticated[2]]


def test_unknown_nodes_are_limited() -> None:
    """A node that knows the secret can connect under any name."""
    clock = VirtualClock()
    host = Node("n1", clock, "n2")
    ends = []
    for number in range(2, UNLISTED_PEERS_MAX + 4):  # n2 is a peer
        guest = Node(f"n{number}", clock, "n1")
        guest.table.on_connecting("n1")
        ends.append((guest.table.on_connected("n1"), host.accepted()))
        Pair.move(Pair(), guest, host, ends[-1])
    assert [end.protocol.is_closed for _, end in ends].index(True) == 1
    assert sum(end.protocol.is_closed for _, end in ends) == 1
