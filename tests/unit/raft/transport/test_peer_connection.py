import attrs
import pytest

from tq import limits
from tq.broker.cluster.status_fanout import StatusFanout
from tq.broker.core.deadlines import Deadlines
from tq.errors import ProtocolError
from tq.model import cbor
from tq.protocol.frames import encode_frame
from tq.raft.transport import frames
from tq.raft.transport.frames import OUTDATED, REMOVED
from tq.raft.transport.handshake import Side
from tq.raft.transport.peer_connection import Ident, PeerConnection, Rejection
from tq.raft.transport.rollback_tokens import RollbackTokens
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom

CLUSTER = b"c" * 16
N1 = Ident(CLUSTER, "n1", b"1" * 16, "n2")
N2 = Ident(CLUSTER, "n2", b"2" * 16, "")


def anyone(_ident: Ident) -> Rejection | None:
    return None


class Pair:
    """A dialer and an acceptor between which the test moves bytes manually."""

    def __init__(self, n1: Ident = N1, n2: Ident = N2, validate_peer=anyone, secret: bytes = b"s" * 32) -> None:
        self.clock = VirtualClock()
        self.initiator = PeerConnection(Side.INITIATOR, n1, b"s" * 32, anyone, self.clock, SeededRandom(1))
        self.acceptor = PeerConnection(Side.ACCEPTOR, n2, secret, validate_peer, self.clock, SeededRandom(2))

    def move(self) -> list[tuple[int, bytes]]:
        messages = []
        while True:
            outbound, back = self.initiator.data_to_send(), self.acceptor.data_to_send()
            if not outbound and not back:
                return messages
            if outbound:
                messages += self.acceptor.receive(outbound)
            if back:
                assert self.initiator.receive(back) == []


def test_peers_exchange_identities_and_messages_flow_one_way() -> None:
    pair = Pair()
    assert pair.move() == []
    assert pair.acceptor.peer == N1
    assert pair.initiator.peer == attrs.evolve(N2, to_id="n1")
    pair.initiator.send_queue.push(frames.CHANNEL_RAFT, b"hello")
    pair.initiator.send_queue.push(frames.CHANNEL_FORWARD, b"x" * 1_000_000)
    assert pair.move() == [(0, b"hello"), (1, b"x" * 1_000_000)]


def test_identity_includes_admission_index() -> None:
    later = attrs.evolve(N1, admitted_index=9)
    assert Ident.decode(later.encode()) == later
    assert len(cbor.loads(N1.encode())) == 4
    pair = Pair(n1=later)
    pair.move()
    assert pair.acceptor.peer == later


def test_closed_connection_delivers_nothing() -> None:
    pair = Pair()
    pair.move()
    pair.initiator.send_queue.push(frames.CHANNEL_RAFT, b"said before it was ruled out")
    pair.acceptor.is_closed = True
    assert pair.move() == []


def test_message_in_wrong_direction_is_rejected() -> None:
    pair = Pair()
    pair.move()
    pair.acceptor.send_queue.push(frames.CHANNEL_RAFT, b"the wrong way")
    with pytest.raises(ProtocolError, match="wrong direction"):
        pair.move()
    assert pair.initiator.is_closed


@pytest.mark.parametrize(
    ("n1", "n2", "fragment"),
    [
        (attrs.evolve(N1, to_id="n3"), N2, "to n3, but reached n2"),
        (N1, attrs.evolve(N2, node_id="n9"), "to n2, but reached n9"),
    ],
)
def test_unexpected_node_is_rejected(n1: Ident, n2: Ident, fragment: str) -> None:
    pair = Pair(n1, n2)
    with pytest.raises(ProtocolError, match=fragment):
        pair.move()


def test_rejection_reaches_peer() -> None:
    pair = Pair(validate_peer=lambda ident: Rejection(f"{ident.node_id} belongs to another cluster"))
    with pytest.raises(ProtocolError, match="another cluster"):
        pair.move()
    pair.initiator.receive(pair.acceptor.build_bye("n1 belongs to another cluster"))
    assert pair.initiator.bye_reason == "n1 belongs to another cluster"
    assert pair.initiator.is_closed


@pytest.mark.parametrize("code", [REMOVED, OUTDATED, b""])
def test_rejection_code_is_independent_of_text(code: bytes) -> None:
    pair = Pair(validate_peer=lambda _: Rejection("n1 was removed from the cluster", code))
    with pytest.raises(ProtocolError):
        pair.move()
    pair.initiator.receive(pair.acceptor.build_bye("other words"))
    assert (pair.initiator.bye_reason, pair.initiator.bye_code) == ("other words", code)


def test_unauthenticated_peer_gets_no_close_reason() -> None:
    pair = Pair(secret=b"x" * 32)
    with pytest.raises(ProtocolError, match="secret"):
        pair.move()
    assert pair.initiator.build_bye("why") == b""


@pytest.mark.parametrize(
    "ident",
    [
        b"",
        b"\xff",
        cbor.dumps(1),
        cbor.dumps(["c", "n1", None, "n2"]),
        cbor.dumps([None, "", None, "n2"]),
        cbor.dumps([None, "n1", None, "n2", 0]),
        cbor.dumps([None, "n1", None, "n2", True]),
        cbor.dumps([None, "n1", None, "n2", 1, 1]),
        cbor.dumps([None, "n1", b"short", "n2"]),
        cbor.dumps([None, "n" * 500, None, "n2"]),
    ],
)
def test_malformed_identity_is_rejected(ident: bytes) -> None:
    with pytest.raises(ProtocolError, match="IDENT"):
        Ident.decode(ident)


def test_identity_comes_first_and_once() -> None:
    pair = Pair()
    pair.acceptor.receive(pair.initiator.data_to_send())
    pair.initiator.receive(pair.acceptor.data_to_send())
    proof_and_ident = pair.initiator.data_to_send()
    with pytest.raises(ProtocolError, match="IDENT"):
        pair.acceptor.receive(proof_and_ident[:32] + encode_frame(frames.WHOLE, b"\0x"))
    pair = Pair()
    pair.move()
    with pytest.raises(ProtocolError, match="twice"):
        pair.acceptor.receive(encode_frame(frames.IDENT, N1.encode()))


def test_idle_connection_is_pinged_then_closed() -> None:
    pair = Pair()
    pair.move()
    pair.clock.advance_ms(limits.PEER_PING_MS)
    pair.initiator.tick()
    pair.acceptor.tick()
    pair.move()
    pair.clock.advance_ms(limits.PEER_SILENCE_MS - 1)
    pair.initiator.tick()
    assert not pair.initiator.is_closed
    pair.initiator.data_to_send()  # lost
    pair.clock.advance_ms(1)
    pair.initiator.tick()
    assert pair.initiator.is_closed


def test_handshake_times_out() -> None:
    pair = Pair()
    assert pair.acceptor.next_deadline_ms - pair.clock.monotonic_ms() == limits.PEER_HANDSHAKE_MS
    pair.clock.advance_ms(limits.PEER_HANDSHAKE_MS)
    pair.acceptor.tick()
    assert pair.acceptor.is_closed


# ---- rollback tokens -------------------------------------------------------------------------------------

MARKS = RollbackTokens(3, (b"c" * 8, b"b" * 8, b"a" * 8))


def test_dialer_sends_tokens_before_messages() -> None:
    validated: list[RollbackTokens | None] = []

    def validate_peer(ident: Ident) -> Rejection | None:
        validated.append(ident.rollback_tokens)
        return None

    pair = Pair(n1=attrs.evolve(N1, rollback_tokens=MARKS), validate_peer=validate_peer)
    assert pair.move() == []
    assert validated == [None, MARKS]
    later = RollbackTokens(4, (b"d" * 8, *MARKS.recent))
    pair.initiator.send_tokens(later)
    pair.initiator.send_queue.push(frames.CHANNEL_STATUS, cbor.dumps([1, 7, {}]))
    assert pair.move() == [(frames.CHANNEL_STATUS, cbor.dumps([1, 7, {}]))]
    assert validated == [None, MARKS, later]


def test_outdated_peer_is_rejected_and_silenced() -> None:
    pair = Pair(
        n1=attrs.evolve(N1, rollback_tokens=MARKS),
        validate_peer=lambda ident: Rejection("an older copy") if ident.rollback_tokens else None,
    )
    with pytest.raises(ProtocolError, match="an older copy"):
        pair.move()
    assert pair.acceptor.is_closed
    pair.initiator.receive(pair.acceptor.build_bye("an older copy"))
    assert pair.initiator.bye_reason == "an older copy"


def test_first_release_ignores_tokens() -> None:
    """The first release treats the frame as an unsolicited pong."""
    gather = StatusFanout(["n1"], lambda _peer, _message: True, dict, Deadlines(VirtualClock(), lambda: None))
    gather.request_status(lambda _answers: pytest.fail("nobody answered"))
    gather.on_message("n1", MARKS.encode())


@pytest.mark.parametrize(
    "fields",
    [
        [1, 0, {}],
        [1, 0, {"number": 1, "marks": []}],
        [1, 0, {"number": 1, "marks": [b"short"]}],
        [1, 0, {"number": 1, "marks": [b"a" * 8, b"b" * 8]}],
        [1, 0, {"number": "1", "marks": [b"a" * 8]}],
        [1, 0, {"number": 1 << 63, "marks": [b"a" * 8]}],
        [1, 0, {"number": 900, "marks": [b"a" * 8] * 900}],
        [1, 0, 5],
    ],
)
def test_malformed_tokens_are_rejected(fields: list[object]) -> None:
    pair = Pair()
    pair.move()
    pair.initiator.send_queue.push(frames.CHANNEL_STATUS, cbor.dumps(fields))
    with pytest.raises(ProtocolError, match="marks"):
        pair.move()


def test_token_frame_allows_extra_fields() -> None:
    fields = cbor.loads(MARKS.encode())
    fields[2]["new"] = [1, 2]
    assert RollbackTokens.decode(cbor.dumps(fields)) == MARKS
