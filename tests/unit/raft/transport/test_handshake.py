import pytest
from hypothesis import given
from hypothesis import strategies as st

from tq.errors import ProtocolError
from tq.raft.transport.handshake import MAGIC, NONCE_BYTES, PROOF_BYTES, VERSION, Handshake, Side, split_secrets
from tq.sim.random import SeededRandom

SECRET = b"s" * 32
HELLO_BYTES = 6 + NONCE_BYTES


def pair(initiator_secret: bytes = SECRET, acceptor_secret: bytes = SECRET) -> tuple[Handshake, Handshake]:
    return (
        Handshake(Side.INITIATOR, initiator_secret, SeededRandom(1)),
        Handshake(Side.ACCEPTOR, acceptor_secret, SeededRandom(2)),
    )


@pytest.mark.parametrize("step", [1, 7, 10_000])
def test_handshake_completes_and_keeps_trailing_bytes(step: int) -> None:
    initiator, acceptor = pair()
    for side, other, tail in (
        (initiator, acceptor, b""),
        (acceptor, initiator, b"more"),
        (initiator, acceptor, b"IDENT"),
    ):
        data = side.data_to_send() + tail
        for at in range(0, len(data), step):
            if other.is_done:
                other.trailing_data += data[at : at + step]  # as the peer connection does
            else:
                other.receive(data[at : at + step])
    assert initiator.is_done
    assert acceptor.is_done
    assert (initiator.trailing_data, acceptor.trailing_data) == (b"more", b"IDENT")


OLD, NEW = b"the-old-secret-of-ours", b"the-new-secret-of-ours"


@pytest.mark.parametrize(
    ("one", "other"), [(OLD, OLD + b"\n" + NEW), (OLD + b"\n" + NEW, NEW + b"\n" + OLD), (NEW + b"\n" + OLD, NEW)]
)
def test_secret_rotates_one_node_at_a_time(one: bytes, other: bytes) -> None:
    for initiator, acceptor in (pair(one, other), pair(other, one)):
        for side, peer in ((initiator, acceptor), (acceptor, initiator), (initiator, acceptor)):
            peer.receive(side.data_to_send())
        assert initiator.is_done
        assert acceptor.is_done


def test_binary_secret_is_not_split() -> None:
    for secret in (b"\x00" * 16 + b"\n" + b"\xff" * 16, b"short\n" + b"s" * 32, b"s" * 32):
        assert split_secrets(secret) == (secret,)
    assert split_secrets(OLD + b"\n" + NEW) == (OLD, NEW)


def test_acceptor_proves_secret_first() -> None:
    initiator, acceptor = pair(acceptor_secret=b"x" * 32)
    first = initiator.data_to_send()
    assert len(first) == HELLO_BYTES
    acceptor.receive(first)
    with pytest.raises(ProtocolError, match="has a different cluster secret"):
        initiator.receive(acceptor.data_to_send())
    assert initiator.data_to_send() == b""
    assert not initiator.is_done


def test_dialer_with_wrong_secret_is_rejected() -> None:
    _, acceptor = pair()
    other, _ = pair(initiator_secret=b"x" * 32)
    acceptor.receive(other.data_to_send())
    acceptor.data_to_send()
    with pytest.raises(ProtocolError, match="has a different cluster secret"):
        acceptor.receive(b"\0" * PROOF_BYTES)


def test_replayed_handshake_is_rejected() -> None:
    initiator, acceptor = pair()
    hello = initiator.data_to_send()
    acceptor.receive(hello)
    initiator.receive(acceptor.data_to_send())
    proof = initiator.data_to_send()
    again = Handshake(Side.ACCEPTOR, SECRET, SeededRandom(3))
    again.receive(hello)
    with pytest.raises(ProtocolError, match="has a different cluster secret"):
        again.receive(proof)


def test_reflected_proof_is_rejected() -> None:
    """In a reflection attack, the attacker opens a second connection and replays the node's own proofs."""
    initiator, _ = pair()
    hello = initiator.data_to_send()
    with pytest.raises(ProtocolError, match="nonce"):
        initiator.receive(hello + b"\0" * PROOF_BYTES)
    initiator, _ = pair()
    acceptor = Handshake(Side.ACCEPTOR, SECRET, SeededRandom(4))
    acceptor.receive(initiator.data_to_send())
    answer = acceptor.data_to_send()
    with pytest.raises(ProtocolError, match="has a different cluster secret"):
        acceptor.receive(answer[HELLO_BYTES:])


def test_version_mismatch_is_reported() -> None:
    _, acceptor = pair()
    with pytest.raises(ProtocolError, match="version 9"):
        acceptor.receive(MAGIC + (9).to_bytes(2) + b"n" * NONCE_BYTES)
    assert VERSION == 1


@given(st.binary(max_size=200))
def test_arbitrary_input_is_rejected_or_incomplete(data: bytes) -> None:
    for handshake in pair():
        try:
            handshake.receive(data)
        except ProtocolError:
            continue
        assert not handshake.is_done
        assert MAGIC.startswith(data[:4]) or data.startswith(MAGIC)
