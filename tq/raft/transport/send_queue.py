"""The bounded queue of outgoing messages for one peer, in which urgent messages overtake bulk messages.

Large messages are split into chunks, and urgent frames are sent between chunks, so that a keepalive never waits for a
large entry. Only one large message is in progress at a time, so chunks need no identifier. A message that has been
started is always finished.

Raft tolerates lost and reordered messages. A full queue therefore drops new messages and reports that to the caller, so
a peer that does not read cannot use unlimited memory.

``take`` returns only a few hundred KiB at a time, so that a later urgent message does not wait behind the whole backlog
in the kernel's buffer.
"""

from collections import deque
from typing import Final

from tq import limits
from tq.protocol.frames import encode_frame
from tq.raft.transport.frames import CHUNK, LAST, MORE, WHOLE

TAKE_BYTES: Final = 512 * limits.KIB
URGENT_FRAMES_MAX: Final = 10_000


class SendQueue:
    def __init__(self, bytes_max: int = limits.PEER_OUT_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._urgent: deque[tuple[int, bytes]] = deque()  # (message size, encoded frame)
        self._bulk: deque[tuple[int, bytes]] = deque()  # channel, message
        self._bulk_offset = 0  # the bytes of the first bulk message that were already taken
        self._queued_bytes = 0
        self.dropped = 0

    def push(self, channel: int, message: bytes, *, urgent: bool = False) -> bool:
        """Queue a message, or drop it and return False if the queue is full."""
        size = len(message)
        # Reserve capacity for urgent messages.
        bytes_max = self._bytes_max if urgent else self._bytes_max - limits.PEER_URGENT_BYTES_MAX
        if self._queued_bytes + size > bytes_max or (urgent and len(self._urgent) >= URGENT_FRAMES_MAX):
            self.dropped += 1
            return False
        self._queued_bytes += size
        if urgent:
            if size > limits.PEER_CHUNK_BYTES:
                raise AssertionError("an urgent message must fit in one frame")
            self._urgent.append((size, encode_frame(WHOLE, bytes((channel,)) + message)))
        else:
            self._bulk.append((channel, message))
        return True

    def push_frame(self, type_: int, body: bytes) -> None:
        """Queue a control frame, such as a ping, ahead of all bulk messages. It is dropped if too many urgent frames
        are queued.
        """
        if len(self._urgent) < URGENT_FRAMES_MAX:
            # The size is recorded as 0, because control frames do not count toward the queue's byte limit.
            self._urgent.append((0, encode_frame(type_, body)))

    @property
    def queued_bytes(self) -> int:
        """The total size of the messages that have not been completely taken."""
        return self._queued_bytes

    @property
    def is_empty(self) -> bool:
        return not self._urgent and not self._bulk

    def take(self) -> bytes:
        """Remove and return the next bytes to send, which are empty if nothing is queued."""
        parts: list[bytes] = []
        size = 0
        while (self._urgent or self._bulk) and size < TAKE_BYTES:
            frame = self._next_frame()
            parts.append(frame)
            size += len(frame)
        return b"".join(parts)

    def _next_frame(self) -> bytes:
        """Remove and return the next urgent frame, or else the next frame of the first bulk message."""
        if self._urgent:
            size, frame = self._urgent.popleft()
            self._queued_bytes -= size
            return frame
        channel, message = self._bulk[0]
        if len(message) <= limits.PEER_CHUNK_BYTES:
            self._bulk.popleft()
            self._queued_bytes -= len(message)
            return encode_frame(WHOLE, bytes((channel,)) + message)
        chunk = message[self._bulk_offset : self._bulk_offset + limits.PEER_CHUNK_BYTES]
        self._bulk_offset += len(chunk)
        is_last = self._bulk_offset == len(message)
        if is_last:
            self._bulk.popleft()
            self._queued_bytes -= len(message)
            self._bulk_offset = 0
        return encode_frame(CHUNK, bytes((channel, LAST if is_last else MORE)) + chunk)
