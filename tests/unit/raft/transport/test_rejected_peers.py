"""Rejections are reported while the rejected broker keeps connecting, and no longer."""

from contextlib import suppress

import attrs

from tq.errors import ProtocolError
from tq.raft.transport.handshake import Side
from tq.raft.transport.peer_connection import Ident, PeerConnection, Rejection
from tq.raft.transport.peer_table import PeerCallbacks, PeerTable
from tq.raft.transport.rejected_peers import EXPIRY_MS, NODES_MAX
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom

SECRET = b"s" * 32
MEMBER = Ident(b"c" * 16, "n2", b"m" * 16, "n1")
EMPTY = Ident(None, "n2", b"e" * 16, "n1")
ADVICE = "run tq cluster add"


class Node:
    """A node that accepts only ``MEMBER``."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        callbacks = PeerCallbacks(
            get_ident=lambda: Ident(b"c" * 16, "n1", b"i" * 16, ""),
            validate_peer=lambda ident: None if ident == MEMBER else Rejection(ADVICE),
            on_message=lambda *_: None,
            on_change=lambda *_: None,
            on_peer_exit=lambda _: None,
        )
        self.table = PeerTable(
            callbacks, peers=["n2"], secret=SECRET, stop=lambda _: None, clock=self.clock, random=SeededRandom(1)
        )

    def connect(self, ident: Ident) -> PeerConnection:
        link = PeerConnection(Side.INITIATOR, ident, SECRET, lambda _: None, self.clock, SeededRandom(2))
        connection = self.table.on_accepted(lambda: None)
        with suppress(ProtocolError):
            while data := link.data_to_send():
                self.table.receive(connection, data)
                link.receive(connection.protocol.data_to_send())
            self.connection = connection
        return link

    def kind(self, name: str = "n2") -> str | None:
        kind: str | None = self.table.report().get(name, {}).get("refused_kind")
        return kind


def test_a_rejection_expires_unless_it_is_repeated() -> None:
    node = Node()
    for _ in range(3):
        node.connect(EMPTY)
        node.clock.advance_ms(EXPIRY_MS - 1)
        assert node.kind() == "empty"
    node.clock.advance_ms(1)
    assert (node.kind(), node.table.report()["n2"]["refused"]) == (None, None)


def test_a_rejection_ends_when_the_member_connects() -> None:
    node = Node()
    node.connect(EMPTY)
    node.connect(MEMBER)
    assert node.kind() is None


def test_a_restored_directory_is_not_empty() -> None:
    node = Node()
    node.connect(attrs.evolve(EMPTY, admitted_index=7))
    assert node.kind() == "other"


def test_an_empty_broker_is_a_duplicate_only_if_the_member_responds_after_it() -> None:
    node = Node()
    member = node.connect(MEMBER)
    for _ in range(2):
        node.clock.advance_ms(1_000)
        node.connect(EMPTY)
    assert node.kind() == "empty", "the member's connection may be left over from before a power failure"
    member.tick()
    node.table.receive(node.connection, member.data_to_send())
    node.connect(EMPTY)
    node.table.on_inbound_closed(node.connection)
    node.connect(EMPTY)
    assert node.kind() == "duplicate"
    assert ADVICE not in node.table.report()["n2"]["refused"]


def test_expired_rejections_free_their_slots() -> None:
    node = Node()
    for number in range(NODES_MAX + 1):
        node.connect(attrs.evolve(EMPTY, node_id=f"x{number}"))
    assert len(node.table.rejections.current()) == NODES_MAX
    node.clock.advance_ms(EXPIRY_MS)
    node.connect(EMPTY)
    assert list(node.table.rejections.current()) == ["n2"]
