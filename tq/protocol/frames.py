"""Encodes and parses frames: a 4-byte big-endian length of the rest, a 1-byte type, and a body.

The reader validates a length as soon as it arrives, and allocates memory only for bytes that have been received. A
frame within one read is copied once. A larger frame is collected in parts that are joined at the end. A single growing
buffer would be reallocated repeatedly, and many such buffers would fragment the heap.
"""

import struct

from tq import limits
from tq.errors import PayloadTooLarge, ProtocolError
from tq.model.cbor import loads_shaped

HEADER_BYTES = 5
_LENGTH_BYTES = 4
_HEADER = struct.Struct(">IB")
_pack_header = _HEADER.pack
HTTP_RESPONSE_PREFIX = b"HTTP"
"""The first bytes of an HTTP response."""
WEB_SERVER_MESSAGE = (
    "this address belongs to a web server, probably the tq web UI. Connect to the broker's node.listen address instead"
)
_unpack_header = _HEADER.unpack_from


def encode_frame(type_: int, body: bytes) -> bytes:
    """Return a complete frame. Raises PayloadTooLarge if a peer would reject its length."""
    return encode_header(type_, len(body)) + body


def encode_header(type_: int, body_bytes: int) -> bytes:
    """Return the header for a body of ``body_bytes`` bytes. Raises PayloadTooLarge."""
    length = 1 + body_bytes
    if length > limits.FRAME_BYTES_MAX:
        detail = {"field": "frame", "value": length, "bound": limits.FRAME_BYTES_MAX}
        raise PayloadTooLarge(
            f"the message has {length:,} bytes, but the limit is {limits.FRAME_BYTES_MAX:,}", detail=detail
        )
    return _pack_header(length, type_)


def _detect_protocol(prefix: bytes) -> str | None:
    """Recognize HTTP, JSON or TLS from the first four bytes that a peer sent. Return None for anything else.

    Read as a frame length, each of these prefixes exceeds the limit, so a valid frame is never mistaken for one.
    """
    if prefix in (b"GET ", b"POST", b"PUT ", b"HEAD", b"DELE", b"OPTI", b"PATC", b"CONN", b"PRI "):
        return "HTTP"
    if prefix[:1] in (b"{", b"["):
        return "JSON"
    return "TLS" if prefix[:2] == b"\x16\x03" else None


class FrameReader:
    """Parses a byte stream into frames.

    Call ``next_frame`` until it returns None before the next ``receive``, because unread bytes are otherwise copied
    again. After a ProtocolError, every further call raises the same error.
    """

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        """The size limit for a frame's type and body. It may be changed between frames."""
        self._data = b""  # received bytes, which are unread from _offset onward
        self._offset = 0
        self._parts: list[bytearray] = []  # the body of a frame that spans several reads
        self._received_bytes = 0  # the total size of _parts
        # The type of that frame, and how many bytes of its body have not arrived.
        self._body_type = 0
        self._missing_bytes = 0

    def receive(self, data: bytes) -> None:
        """Append bytes from the socket to the unread input, and discard the input that was already parsed."""
        self._data = self._data[self._offset :] + data if self._data else data
        self._offset = 0

    def next_frame(self) -> tuple[int, bytes] | None:
        """Return the next frame's type and body, or None if more bytes are needed.

        Raises ProtocolError for an invalid length.
        """
        if not (data := self._data):
            return None
        if self._missing_bytes:  # An earlier call received only part of a frame.
            return self._continue_frame()
        offset, size = self._offset, len(data)
        if size - offset < HEADER_BYTES:
            # The length has arrived without the type byte. Check it now, because no more bytes may follow an invalid
            # length.
            if size - offset == _LENGTH_BYTES:
                self._check_length(int.from_bytes(data[offset:]))
            if offset:
                self._data, self._offset = data[offset:], 0  # do not keep a large buffer alive for a few bytes
            return None
        length, type_ = _unpack_header(data, offset)
        if not 0 < length <= self.frame_bytes_max:
            self._check_length(length)
        end = offset + _LENGTH_BYTES + length
        if end <= size:
            self._data, self._offset = (data, end) if end < size else (b"", 0)
            return type_, data[offset + HEADER_BYTES : end]
        # The body is incomplete. Keep what has arrived, for `_continue_frame` to complete.
        self._buffer(memoryview(data)[offset + HEADER_BYTES :])
        self._body_type = type_
        self._missing_bytes = end - size
        self._data, self._offset = b"", 0
        return None

    @property
    def is_at_boundary(self) -> bool:
        """Whether all received bytes have been returned as complete frames."""
        return self._missing_bytes == 0 and self._offset == len(self._data)

    def drop(self) -> None:
        """Release all buffered input. The reader must not be used afterwards."""
        self._data, self._offset = b"", 0
        self._parts.clear()

    @property
    def partial_frame_bytes(self) -> tuple[int, int]:
        """The received and total body bytes of the incomplete frame, or (0, 0) if there is none."""
        return self._received_bytes, self._received_bytes + self._missing_bytes

    @property
    def missing_description(self) -> str:
        """The part of a partly received frame that has not arrived, as text for an error message.

        An example is ``"4 of its 20 bytes"``. The text is empty if no frame is partly received.
        """
        if self._missing_bytes:
            # A frame's length includes one type byte in addition to the body.
            return f"{self._missing_bytes:,} of its {self._missing_bytes + self._received_bytes + 1:,} bytes"
        return "" if self.is_at_boundary else "part of its 5-byte header"

    @property
    def is_length_self_inclusive(self) -> bool:
        """Whether the peer seems to have counted the 4-byte length field as part of the frame's length.

        The frame then lacks exactly four bytes, although the body received so far is already valid CBOR.
        """
        if self._missing_bytes != _LENGTH_BYTES:
            return False
        try:
            loads_shaped(b"".join(self._parts))
        except ValueError:
            return False
        return True

    def _continue_frame(self) -> tuple[int, bytes] | None:
        chunk = memoryview(self._data)[self._offset : self._offset + self._missing_bytes]
        self._buffer(chunk)
        self._offset += len(chunk)
        self._missing_bytes -= len(chunk)
        if self._missing_bytes:
            return None
        body = b"".join(self._parts)
        self._parts.clear()
        self._received_bytes = 0
        return self._body_type, body

    def _buffer(self, chunk: memoryview) -> None:
        """Store part of a frame's body, merging small parts."""
        self._received_bytes += len(chunk)
        if self._parts and len(self._parts[-1]) + len(chunk) <= limits.SOCKET_READ_BYTES:
            self._parts[-1] += chunk
        else:
            self._parts.append(bytearray(chunk))

    def _check_length(self, length: int) -> None:
        """Raise ProtocolError for an invalid length, with a hint if it looks like another protocol or byte order."""
        if length == 0:
            raise ProtocolError("received a frame of length 0, but a frame must contain at least a type byte")
        if length > self.frame_bytes_max:
            prefix = length.to_bytes(_LENGTH_BYTES)
            if prefix == HTTP_RESPONSE_PREFIX:
                raise ProtocolError(WEB_SERVER_MESSAGE)
            protocol = _detect_protocol(prefix)
            if protocol is not None:
                raise ProtocolError(
                    f"this port expects the tq protocol, but received {protocol}", detail={"speaks": protocol}
                )
            little_endian_length = int.from_bytes(length.to_bytes(_LENGTH_BYTES), "little")
            hint = ". The length must be big-endian" if 0 < little_endian_length <= limits.FRAME_HELLO_BYTES_MAX else ""
            raise ProtocolError(f"the frame has {length:,} bytes, but the limit is {self.frame_bytes_max:,}{hint}")
