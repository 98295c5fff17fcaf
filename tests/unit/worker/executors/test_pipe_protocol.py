"""Frames between a worker and its child processes."""

import pytest

from tq.model import cbor
from tq.worker.executors import pipe_protocol

FRAMES = [[pipe_protocol.READY, None], [pipe_protocol.OUTCOME, 0, ["", b"x" * 5_000]], [pipe_protocol.STOP, True]]


def test_frames_survive_any_split() -> None:
    data = b"".join(map(pipe_protocol.pack, FRAMES))
    for step in (1, 3, 4, 1_000, len(data)):
        unpacker = pipe_protocol.Unpacker()
        frames = []
        for start in range(0, len(data), step):
            frames += unpacker.feed(data[start : start + step])
        assert frames == FRAMES, f"in pieces of {step}"


def test_incomplete_frame_is_buffered() -> None:
    unpacker = pipe_protocol.Unpacker()
    assert unpacker.feed(pipe_protocol.pack(FRAMES[0]) + pipe_protocol.pack(FRAMES[1])[:-1]) == FRAMES[:1]
    assert unpacker.feed(pipe_protocol.pack(FRAMES[1])[-1:]) == FRAMES[1:2]


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n",
        pipe_protocol.pack(3),
        pipe_protocol.pack([]),
        b"\0\0\0\1\xff",
        b"\0\0\0\2" + cbor.dumps([7, 1])[:2],
    ],
)  # type: ignore[arg-type]
def test_invalid_frame_raises_value_error(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"frame|CBOR"):
        pipe_protocol.Unpacker().feed(data)
