"""Tests that framing is independent of chunking, and that lengths are checked before allocation."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tq import limits
from tq.errors import PayloadTooLarge, ProtocolError
from tq.protocol.frames import FrameReader, encode_frame

Frame = tuple[int, bytes]


def read(pieces: list[bytes], frame_bytes_max: int = limits.FRAME_BYTES_MAX) -> list[Frame]:
    reader = FrameReader(frame_bytes_max)
    frames = []
    for piece in pieces:
        reader.receive(piece)
        while (frame := reader.next_frame()) is not None:
            frames.append(frame)
    return frames


def test_frame_layout() -> None:
    assert encode_frame(0x1F, b"\x81\x07") == bytes.fromhex("00000003 1f 8107")


FRAMES: list[Frame] = [(1, b""), (255, b"a"), (0, bytes(3)), (7, b"x" * 300), (9, bytes(70_000))]
STREAM = b"".join(encode_frame(*frame) for frame in FRAMES)


def test_frames_are_read_in_one_chunk() -> None:
    assert read([STREAM]) == FRAMES


def test_frames_are_read_byte_by_byte() -> None:
    assert read([bytes((byte,)) for byte in STREAM]) == FRAMES


@pytest.mark.parametrize("size", [2, 3, 5, 7, 299, 304, 305, 306, 65_536])
def test_frames_are_read_in_chunks(size: int) -> None:
    assert read([STREAM[at : at + size] for at in range(0, len(STREAM), size)]) == FRAMES


def test_partial_frame_is_buffered() -> None:
    for end in range(1, 12):
        reader = FrameReader(100)
        encoded = encode_frame(3, b"hello")
        reader.receive(encoded + encode_frame(4, b"world!!")[:end])
        assert reader.next_frame() == (3, b"hello")
        assert reader.next_frame() is None
        assert not reader.is_at_boundary
        reader.receive(encode_frame(4, b"world!!")[end:])
        assert reader.next_frame() == (4, b"world!!")
        assert reader.next_frame() is None
        assert reader.is_at_boundary


def test_data_can_arrive_before_frames_are_consumed() -> None:
    reader = FrameReader(100)
    reader.receive(encode_frame(1, b"a") + encode_frame(2, b"b"))
    assert reader.next_frame() == (1, b"a")
    reader.receive(encode_frame(3, b"c"))
    assert [reader.next_frame() for _ in range(3)] == [(2, b"b"), (3, b"c"), None]


@pytest.mark.parametrize("length", [0, 101, 1 << 31, (1 << 32) - 1])
@pytest.mark.parametrize("by_byte", [False, True])
def test_invalid_length_is_rejected(length: int, by_byte: bool) -> None:
    """The error is raised as soon as four bytes have arrived, and again on every later call."""
    reader = FrameReader(100)
    head = length.to_bytes(4, "big")
    for piece in [bytes((byte,)) for byte in head] if by_byte else [head]:
        assert reader.next_frame() is None
        reader.receive(piece)
    for _ in range(2):
        with pytest.raises(ProtocolError):
            reader.next_frame()
    reader.receive(b"\x01")
    with pytest.raises(ProtocolError):
        reader.next_frame()


@pytest.mark.parametrize(
    ("data", "fragment"),
    [
        (b"GET / HTTP/1.1\r\n", "HTTP"),
        (b'{"type": "echo"}', "JSON"),
        (b"\x16\x03\x01\x02\x00\x01", "TLS"),
        (b"\x7f\xff\xff\xff", "2,147,483,647 bytes"),
    ],
)
def test_foreign_protocol_gets_helpful_error(data: bytes, fragment: str) -> None:
    reader = FrameReader(100)
    reader.receive(data)
    with pytest.raises(ProtocolError, match=fragment):
        reader.next_frame()


def test_little_endian_length_is_diagnosed() -> None:
    """This is a common mistake in new clients."""
    reader = FrameReader(limits.FRAME_HELLO_BYTES_MAX)
    reader.receive((21).to_bytes(4, "little"))
    with pytest.raises(ProtocolError, match="big-endian"):
        reader.next_frame()


def test_size_limit_covers_type_and_body() -> None:
    assert read([encode_frame(1, bytes(99))], 100) == [(1, bytes(99))]
    with pytest.raises(ProtocolError, match="limit is 100"):
        read([encode_frame(1, bytes(100))], 100)


def test_memory_is_bounded_by_bytes_received() -> None:
    reader = FrameReader(limits.FRAME_BYTES_MAX)
    reader.receive((limits.FRAME_BYTES_MAX).to_bytes(4, "big") + b"\x01" + bytes(100))
    assert reader.next_frame() is None
    assert reader.partial_frame_bytes == (100, limits.FRAME_BYTES_MAX - 1)


def test_oversized_frame_is_not_written() -> None:
    encode_frame(1, bytes(limits.FRAME_BYTES_MAX - 1))
    with pytest.raises(PayloadTooLarge):
        encode_frame(1, bytes(limits.FRAME_BYTES_MAX))


@settings(max_examples=200, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=40)), max_size=6), st.data())
def test_frames_survive_any_split(frames: list[Frame], data: st.DataObject) -> None:
    encoded = b"".join(encode_frame(*frame) for frame in frames)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(encoded)), max_size=8)))
    edges = [0, *cuts, len(encoded)]
    assert read([encoded[a:b] for a, b in pairwise(edges)]) == frames


def test_partial_frame_does_not_retain_earlier_data() -> None:
    reader = FrameReader(limits.FRAME_BYTES_MAX)
    encoded = encode_frame(1, bytes(1_000))
    reader.receive(encoded * 100 + encoded[:3])
    while reader.next_frame() is not None:
        pass
    assert len(reader._data) == 3
    reader.receive(encoded[3:])
    assert reader.next_frame() == (1, bytes(1_000))
