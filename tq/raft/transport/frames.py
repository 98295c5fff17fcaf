"""The frames that nodes exchange after the handshake.

As in the client protocol, a frame has a 4-byte length, a 1-byte type and a body.

    IDENT  CBOR                          the sender's identity, which must be its first frame
    PING   8 bytes                       a keepalive request
    PONG   8 bytes                       the response, with the same bytes
    WHOLE  channel, bytes                a complete message
    CHUNK  channel, MORE or LAST, bytes  part of a large message; other frame types may come between its chunks
    BYE    text                          why the sender is closing, optionally followed by a zero byte and a code

The code REMOVED means that the receiver's removal is committed. OUTDATED means that its cluster has continued without
its data directory.
"""

from typing import Final

from tq import limits
from tq.errors import ProtocolError
from tq.protocol.frames import FrameReader

IDENT: Final = 1
PING: Final = 2
PONG: Final = 3
WHOLE: Final = 4
CHUNK: Final = 5
BYE: Final = 6

REMOVED: Final = b"removed"
OUTDATED: Final = b"outdated"

MORE: Final = 0
LAST: Final = 1

CHANNEL_RAFT: Final = 0
CHANNEL_FORWARD: Final = 1
CHANNEL_STATUS: Final = 2
CHANNELS: Final = frozenset({CHANNEL_RAFT, CHANNEL_FORWARD, CHANNEL_STATUS})

FRAME_BYTES_MAX: Final = limits.PEER_CHUNK_BYTES + 16
IDENT_BYTES_MAX: Final = 4 * limits.KIB
PING_BYTES: Final = 8


class MessageReader:
    """Parses one peer's bytes into frames, and reassembles chunked messages up to a size limit."""

    def __init__(self, message_bytes_max: int = limits.PEER_MESSAGE_BYTES_MAX) -> None:
        # Only small frames are accepted until the peer has identified itself.
        self._reader = FrameReader(IDENT_BYTES_MAX)
        self._message_bytes_max = message_bytes_max
        self._chunks: list[bytes] = []  # The chunks of the message that is being reassembled.
        self._chunk_bytes = 0
        self._chunk_channel = 0  # The channel (Raft, forwarding or status) of that message.

    def allow_large_frames(self) -> None:
        """Raise the frame size limit, now that the peer is identified."""
        self._reader.frame_bytes_max = FRAME_BYTES_MAX

    def receive(self, data: bytes) -> None:
        self._reader.receive(data)

    def next(self) -> tuple[int, int, bytes] | None:
        """Return the next (type, channel, body), or None if more bytes are needed. Raises ProtocolError.

        A complete message has the type WHOLE, even if it was reassembled from chunks. The other frames have no channel,
        so 0 is returned for it.
        """
        while (frame := self._reader.next_frame()) is not None:
            type_, body = frame
            if type_ == WHOLE:
                return WHOLE, _parse_channel(body), body[1:]
            if type_ == CHUNK:
                message = self._add_chunk(body)
                if message is not None:
                    return WHOLE, self._chunk_channel, message
            elif type_ in (PING, PONG):
                if len(body) != PING_BYTES:
                    raise ProtocolError(f"a peer sent a ping of {len(body)} bytes, expected {PING_BYTES}")
                return type_, 0, body
            elif type_ in (IDENT, BYE):
                return type_, 0, body
            else:
                raise ProtocolError(f"a peer sent a frame of unknown type {type_}")
        return None

    def _add_chunk(self, body: bytes) -> bytes | None:
        """Buffer a chunk, and return the whole message if this was its last chunk.

        A chunk consists of a channel byte, a flag byte (``MORE`` or ``LAST``) and the data.
        """
        channel = _parse_channel(body)
        if len(body) < 2 or body[1] not in (MORE, LAST):
            raise ProtocolError("a peer sent a message chunk without a valid continuation flag")
        if self._chunks and channel != self._chunk_channel:
            raise ProtocolError("a peer sent a chunk of another message before the current message was complete")
        self._chunk_channel = channel
        self._chunks.append(body[2:])
        self._chunk_bytes += len(body) - 2
        if self._chunk_bytes > self._message_bytes_max:
            raise ProtocolError(f"a peer sent a message larger than the limit of {self._message_bytes_max:,} bytes")
        if body[1] == MORE:
            return None
        message = b"".join(self._chunks)
        self._chunks = []
        self._chunk_bytes = 0
        return message


def _parse_channel(body: bytes) -> int:
    if not body or body[0] not in CHANNELS:
        raise ProtocolError("a peer sent a message on an unknown channel")
    return body[0]
