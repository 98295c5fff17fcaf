"""A child process's last log lines, in memory that the worker can still read after the child has died.

The memory is a ring of fixed-size slots, one for each line. A checksum lets the worker skip a slot that was being
written when it looked, or when the child was killed.
"""

import mmap
import os
import struct
import zlib
from itertools import count
from typing import Final

from tq.attempt import forks
from tq.attempt.log_capture import LINE_CHARS_MAX
from tq.protocol.outcomes import LOG_LINES_MAX

_CHECKSUM: Final = struct.Struct(">I")
_HEADER: Final = struct.Struct(">QQQH")  # sequence number, fence, dropped lines, length of the text
_SLOT_BYTES: Final = _CHECKSUM.size + _HEADER.size + 4 * LINE_CHARS_MAX
RING_BYTES: Final = LOG_LINES_MAX * _SLOT_BYTES


class RingWriter:
    """The child's side. It uses a memory map, which keeps working if a task closes file descriptors."""

    def __init__(self, path: str) -> None:
        """Map the shared memory file at ``path`` as a ring buffer of log lines. Raises OSError if it does not exist."""
        descriptor = os.open(path, os.O_RDWR)
        try:
            os.ftruncate(descriptor, RING_BYTES)
            self._memory = mmap.mmap(descriptor, RING_BYTES)
        finally:
            os.close(descriptor)
        # Numbers the lines. A line's number selects its slot in the ring, and lets the reader restore the order.
        self._sequence = count()

    def write(self, fence: int, line: str, dropped: int) -> None:
        """Write a log line over the oldest slot of the ring, with a checksum that reveals a partial write.

        The fencing token ``fence`` identifies the attempt, and ``dropped`` counts its lines that the log rate limit has
        dropped. A process that a handler forked writes nothing, because it would overwrite the slots of its parent.
        """
        if forks.is_forked():
            return
        number, text = next(self._sequence), line.encode(errors="replace")
        body = _HEADER.pack(number, fence, dropped, len(text)) + text
        slot = _CHECKSUM.pack(zlib.crc32(body)) + body
        start = number % LOG_LINES_MAX * _SLOT_BYTES
        self._memory[start : start + len(slot)] = slot


def read(descriptor: int, fence: int) -> tuple[list[str], int]:
    """Return an attempt's last log lines from a child's shared memory, and the number of lines that were dropped.

    The fencing token ``fence`` identifies the attempt. Slots of other attempts, and partly written ones, are skipped.

    The child limits the rate of log lines. Each slot stores how many lines the child had dropped without reporting them
    yet, so the newest slot has the current number.
    """
    ring = os.pread(descriptor, RING_BYTES, 0)
    entries = []
    for start in range(0, len(ring) - _SLOT_BYTES + 1, _SLOT_BYTES):
        header_start = start + _CHECKSUM.size
        number, slot_fence, dropped, length = _HEADER.unpack_from(ring, header_start)
        body = ring[header_start : header_start + _HEADER.size + length]
        if slot_fence == fence and _CHECKSUM.unpack_from(ring, start)[0] == zlib.crc32(body):
            entries.append((number, body[_HEADER.size :].decode(), dropped))
    if not entries:
        return [], 0
    entries.sort()
    _number, _line, latest_dropped = entries[-1]
    return [line for _number, line, _dropped in entries], latest_dropped
