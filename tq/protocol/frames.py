"""Frames: a 4-byte big-endian length of what follows, a 1-byte type, a body.

The reader holds what has arrived and no more: a length is judged when its four bytes are there, and memory
grows with the bytes that really come. A frame that lies within one read is cut out of it with a single copy;
a larger one is gathered in parts, which are joined at its end. One buffer that grows would be moved again and again,
and where many grow at once the gaps that they leave take more memory than they do.
"""

from __future__ import annotations

import struct

from tq import limits
from tq.errors import PayloadTooLarge, ProtocolError
from tq.model.cbor import loads_shaped

HEADER_BYTES = 5
_LENGTH_BYTES = 4
_HEADER = struct.Struct(">IB")
_pack_header = _HEADER.pack
HTTP_RESPONSE_PREFIX = b"HTTP"
"""So an answer begins that is meant for browsers."""
WEB_SERVER_MESSAGE = (
    "this address belongs to a web server, probably the tq web UI. Connect to the broker's node.listen address instead"
)
_unpack_header = _HEADER.unpack_from


def encode_frame(type_: int, body: bytes) -> bytes:
    """The whole frame. Raises PayloadTooLarge where a peer would refuse its length."""
    return encode_header(type_, len(body)) + body


def encode_header(type_: int, body_bytes: int) -> bytes:
    """What stands before a body of so many bytes. Raises PayloadTooLarge, too."""
    length = 1 + body_bytes
    if length > limits.FRAME_BYTES_MAX:
        detail = {"field": "frame", "value": length, "bound": limits.FRAME_BYTES_MAX}
        raise PayloadTooLarge(
            f"the message has {length:,} bytes, but the limit is {limits.FRAME_BYTES_MAX:,}", detail=detail
        )
    return _pack_header(length, type_)


def _detect_protocol(first: bytes) -> str | None:
    """What speaks here, by the four bytes that should be a length. Each of them is far above any bound."""
    if first in (b"GET ", b"POST", b"PUT ", b"HEAD", b"DELE", b"OPTI", b"PATC", b"CONN", b"PRI "):
        return "HTTP"
    if first[:1] in (b"{", b"["):
        return "JSON"
    return "TLS" if first[:2] == b"\x16\x03" else None


class FrameReader:
    """Bytes in as they come, frames out.

    Call ``next_frame`` until it returns None before the next ``receive``, else what is unread is copied again.
    After a ProtocolError the reader stays where it is: each further call raises the same.
    """

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        """Of type and body. May be changed between frames."""
        self._data = b""  # arrived; unread from _at on
        self._offset = 0
        self._parts: list[bytearray] = []  # of a frame that needs more than one read
        self._received_bytes = 0  # in them
        self._body_type = 0
        self._missing_bytes = 0

    def receive(self, data: bytes) -> None:
        self._data = self._data[self._offset :] + data if self._offset < len(self._data) else data
        self._offset = 0

    def next_frame(self) -> tuple[int, bytes] | None:
        """Type and body of the next frame, or None until more bytes come. Raises ProtocolError for a bad length."""
        if self._missing_bytes:
            return self._continue_frame()
        data, at = self._data, self._offset
        here = len(data) - at
        if here < HEADER_BYTES:
            if here == _LENGTH_BYTES:
                self._check_length(int.from_bytes(data[at:]))
            if at:
                self._data, self._offset = data[at:], 0  # a few bytes must not hold all that came with them
            return None
        length, type_ = _unpack_header(data, at)
        if not 0 < length <= self.frame_bytes_max:
            self._check_length(length)
        end = at + _LENGTH_BYTES + length
        if end <= len(data):
            self._offset = end
            return type_, data[at + HEADER_BYTES : end]
        self._buffer(memoryview(data)[at + HEADER_BYTES :])
        self._body_type = type_
        self._missing_bytes = end - len(data)
        self._data, self._offset = b"", 0
        return None

    @property
    def is_at_boundary(self) -> bool:
        """No frame has begun that is not complete."""
        return self._missing_bytes == 0 and self._offset == len(self._data)

    def drop(self) -> None:
        """Nothing is read any more: let go of what has come."""
        self._data, self._offset = b"", 0
        self._parts.clear()

    @property
    def partial_frame_bytes(self) -> tuple[int, int]:
        """Bytes that are held of a frame that has begun, and how many it will have; 0, 0 if none has."""
        return self._received_bytes, self._received_bytes + self._missing_bytes

    @property
    def missing_description(self) -> str:
        """What the frame that has begun still lacks, for people; empty if none has begun."""
        if self._missing_bytes:
            return f"{self._missing_bytes:,} of its {self._missing_bytes + self._received_bytes + 1:,} bytes"
        return "" if self.is_at_boundary else "part of its 5-byte header"

    @property
    def is_length_self_inclusive(self) -> bool:
        """The frame that has begun lacks four bytes, and has a whole body: the peer counted the length itself."""
        if self._missing_bytes != _LENGTH_BYTES:
            return False
        try:
            loads_shaped(b"".join(self._parts))
        except ValueError:
            return False
        return True

    def _continue_frame(self) -> tuple[int, bytes] | None:
        piece = memoryview(self._data)[self._offset : self._offset + self._missing_bytes]
        self._buffer(piece)
        self._offset += len(piece)
        self._missing_bytes -= len(piece)
        if self._missing_bytes:
            return None
        body = b"".join(self._parts)
        self._parts.clear()
        self._received_bytes = 0
        return self._body_type, body

    def _buffer(self, piece: memoryview) -> None:
        self._received_bytes += len(piece)
        if self._parts and len(self._parts[-1]) + len(piece) <= limits.SOCKET_READ_BYTES:
            self._parts[-1] += piece
        else:
            self._parts.append(bytearray(piece))

    def _check_length(self, length: int) -> None:
        if length == 0:
            raise ProtocolError("received a frame of length 0, but a frame must contain at least a type byte")
        if length > self.frame_bytes_max:
            first = length.to_bytes(_LENGTH_BYTES)
            if first == HTTP_RESPONSE_PREFIX:
                raise ProtocolError(WEB_SERVER_MESSAGE)
            other = _detect_protocol(first)
            if other is not None:
                raise ProtocolError(
                    f"this port expects the tq protocol, but received {other}", detail={"speaks": other}
                )
            little = int.from_bytes(length.to_bytes(_LENGTH_BYTES), "little")
            hint = ". The length must be big-endian" if 0 < little <= limits.FRAME_HELLO_BYTES_MAX else ""
            raise ProtocolError(f"the frame has {length:,} bytes, but the limit is {self.frame_bytes_max:,}{hint}")
