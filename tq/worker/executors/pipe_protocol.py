"""What worker and child process say to each other: frames of 4 bytes length and CBOR, over one socket pair.

worker  [JOB, id, type, queue, attempt, crashes, fence, deadline | null, headers, payload, checkpoint | null,
         content type, inputs | null, order key | null, attempts, memory | null,
         memories are kept]                                                                   run this
        [STOP, lost]                                                                          end it
        [SAVED, number, error | null]                                                         what became of a checkpoint
        [MORE, number, rows | null, cursor | null, error | null]                              results that it takes, or memory
        [REMEMBER, fence, number, log time, answers, error | null]                            what became of such rows
child   [READY, error | null]                                                                 handlers are imported
        [TOLD, fence, done, total | null, note | null]                                        how far it is
        [SAVE, fence, number, data | null]                                                    keep a checkpoint
        [MORE, fence, number, cursor, is memory]                                              ask for more of them
        [REMEMBER, fence, number, rows]                                                       what the task shall remember
        [SAID, fence, outcome, body, worn]                                                    it ended; worn: replace this process
          ... followed by [middleware position, error name] for each error that an observer saw
"""  # noqa: W505 - a table

from __future__ import annotations

import struct
from typing import Any, Final

from tq import limits
from tq.model import cbor

RUN: Final = 0
STOP: Final = 1
READY: Final = 2
OUTCOME: Final = 3
PROGRESS: Final = 4
CHECKPOINT: Final = 5
CHECKPOINT_REPLY: Final = 6
PAGE: Final = 7
APPEND_STEPS: Final = 8

READ_BYTES: Final = limits.SOCKET_READ_BYTES
_LENGTH: Final = struct.Struct(">I")


def pack(fields: list[Any]) -> bytes:
    body = cbor.dumps(fields)
    return _LENGTH.pack(len(body)) + body


class Unpacker:
    """Bytes in, frames out. Raises ValueError for what is none."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[list[Any]]:
        buffer = self._buffer
        buffer += data
        frames = []
        start = 0
        while len(buffer) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer, start)
            if length > limits.FRAME_BYTES_MAX:
                raise ValueError(f"a frame of {length} bytes exceeds the size limit")
            end = start + _LENGTH.size + length
            if len(buffer) < end:
                break
            frame = cbor.loads(bytes(buffer[start + _LENGTH.size : end]))
            if type(frame) is not list or len(frame) < 2:
                raise ValueError("a frame must be a list of at least two items")
            frames.append(frame)
            start = end
        if start:
            del buffer[:start]
        return frames
