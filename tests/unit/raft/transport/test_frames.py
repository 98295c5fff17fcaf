import pytest
from hypothesis import given
from hypothesis import strategies as st

from tq import limits
from tq.errors import ProtocolError
from tq.protocol.frames import encode_frame
from tq.raft.transport.frames import CHUNK, IDENT, IDENT_BYTES_MAX, LAST, MORE, PING, WHOLE, MessageReader


def opened(message_bytes_max: int = limits.PEER_MESSAGE_BYTES_MAX) -> MessageReader:
    box = MessageReader(message_bytes_max)
    box.allow_large_frames()
    return box


def feed(box: MessageReader, *frames: bytes) -> list[tuple[int, int, bytes]]:
    box.receive(b"".join(frames))
    messages = []
    while (frame := box.next()) is not None:
        messages.append(frame)
    return messages


def test_frames_interleave_with_message_fragments() -> None:
    messages = feed(
        opened(),
        encode_frame(CHUNK, bytes([1, MORE]) + b"ab"),
        encode_frame(PING, b"12345678"),
        encode_frame(WHOLE, b"\0small"),
        encode_frame(CHUNK, bytes([1, LAST]) + b"cd"),
    )
    assert messages == [(PING, 0, b"12345678"), (WHOLE, 0, b"small"), (WHOLE, 1, b"abcd")]


@pytest.mark.parametrize(
    ("frame", "fragment"),
    [
        (encode_frame(99, b""), "type 99"),
        (encode_frame(WHOLE, b""), "unknown channel"),
        (encode_frame(WHOLE, b"\x09x"), "unknown channel"),
        (encode_frame(CHUNK, b"\0"), "continuation flag"),
        (encode_frame(CHUNK, b"\0\x07x"), "continuation flag"),
        (encode_frame(PING, b"123"), "3 bytes"),
        (encode_frame(CHUNK, b"\0\0a") + encode_frame(CHUNK, b"\x01\0b"), "another message"),
        ((limits.PEER_CHUNK_BYTES + 100).to_bytes(4) + b"\x04", "the limit is"),
    ],
)
def test_foreign_frames_are_rejected(frame: bytes, fragment: str) -> None:
    with pytest.raises(ProtocolError, match=fragment):
        feed(opened(), frame)


def test_fragmented_message_size_is_limited() -> None:
    box = opened(message_bytes_max=100)
    assert feed(box, encode_frame(CHUNK, b"\0\0" + b"x" * 100)) == []
    with pytest.raises(ProtocolError, match="limit of 100"):
        feed(box, encode_frame(CHUNK, b"\0\0x"))


def test_frames_are_small_before_authentication() -> None:
    with pytest.raises(ProtocolError, match="the limit is"):
        feed(MessageReader(), encode_frame(IDENT, b"x" * IDENT_BYTES_MAX))


@given(st.lists(st.binary(max_size=64), max_size=6))
def test_random_bytes_give_frames_or_a_protocol_error(pieces: list[bytes]) -> None:
    box = opened()
    for piece in pieces:
        try:
            feed(box, piece)
        except ProtocolError:
            return
