"""A task's stream of partial results: the messages that name their source, and the entries that are retained.

A *source message* tells the broker which step sent the partial results that follow it. Workers publish partial results
with PUBLISH, under the task's queue and ID. A source message uses another key, so brokers and listeners that predate it
ignore it. It applies to the task's later messages in the same request.

The leader and ``tq.testing`` both retain entries in a ``StreamBuffer``.

Invariants:

- Entries have consecutive offsets, and only the oldest are dropped.
- A restart entry precedes the first part of each later execution of a step. After it, parts from the step's earlier
  executions, such as an abandoned thread or a worker that has lost its lease, are discarded.
"""

import enum
import struct
from collections import deque
from itertools import islice
from typing import Final, NamedTuple

from tq import limits

SOURCE_KEY_SUFFIX: Final = "/source"
_SOURCE_LAYOUT: Final = struct.Struct(">QQ16s")
_NO_STEP: Final = bytes(16)
STEPS_MAX: Final = limits.STEP_LOG_ROWS_MAX  # The number of steps whose latest execution is tracked.


class Source(NamedTuple):
    """The step execution that sent a partial result. Later executions of the same step compare as greater.

    Attributes:
        fence: The fencing token of the task's run.
        try_number: Counts the tries of the step within that run.
        step_id: The step's ID, or None for parts that were sent outside any step.
    """

    fence: int
    try_number: int
    step_id: bytes | None

    def encode(self) -> bytes:
        """Pack the run's fencing token, the step's try number and its ID. ``_NO_STEP`` stands for a missing step ID."""
        return _SOURCE_LAYOUT.pack(self.fence, self.try_number, self.step_id or _NO_STEP)

    @classmethod
    def decode(cls, data: bytes) -> Source | None:
        """Parse the result of ``encode``, or return None if it is too short. Later versions may append fields."""
        if len(data) < _SOURCE_LAYOUT.size:
            return None
        fence, try_number, step_id = _SOURCE_LAYOUT.unpack_from(data)
        return cls(fence, try_number, None if step_id == _NO_STEP else step_id)


# ---- Retained entries ----


class EntryKind(enum.IntEnum):
    """The kind of a stream entry. The numbers are part of the protocol."""

    PART = 0
    RESTART = 1  # The step has started again, which supersedes its earlier parts.
    END = 2  # A run of the task function has ended, so the task may be about to finish.


class StreamEntry(NamedTuple):
    """One entry. The ``message`` of a part is its content type, a line feed and its data."""

    kind: int
    step_id: bytes | None
    message: bytes

    @property
    def size(self) -> int:
        """The approximate memory that the entry uses, in bytes: its message plus a fixed overhead."""
        return limits.PUBSUB_MESSAGE_OVERHEAD_BYTES + len(self.message)


class StreamBuffer:
    """The entries of one stream.

    Attributes:
        last: The offset of the newest entry.
        size: The approximate memory in use, in bytes.
    """

    def __init__(self, start: int) -> None:
        """Create an empty buffer for a task's partial results. The first entry will have the offset ``start + 1``."""
        self._start = start
        self.last = start
        self.size = limits.PUBSUB_MESSAGE_OVERHEAD_BYTES
        self._entries: deque[StreamEntry] = deque()
        # By step ID, the latest execution that has sent a part. Parts from earlier executions are dropped.
        self._latest_executions: dict[bytes | None, Source] = {}

    def append(self, message: bytes, source: Source | None) -> None:
        """Add a partial result that a task has published. An empty message marks the end of one run of the task.

        ``source`` identifies the step execution that produced the result. Results from an outdated execution are
        dropped. A result without a source is always kept.
        """
        if not message:
            self._add(StreamEntry(EntryKind.END, None, b""))
        elif source is None:
            self._add(StreamEntry(EntryKind.PART, None, message))
        elif self._admit(source):
            self._add(StreamEntry(EntryKind.PART, source.step_id, message))

    def _admit(self, source: Source) -> bool:
        """Return whether to keep a part from this execution of a step. Parts from older executions are dropped.

        The first part of a newer execution adds a RESTART entry, which tells listeners to discard the step's earlier
        parts.

        The latest execution is tracked for at most STEPS_MAX steps. The oldest step is forgotten first.
        """
        latest = self._latest_executions.get(source.step_id)
        if latest is None:
            if len(self._latest_executions) < STEPS_MAX:
                self.size += limits.PUBSUB_MESSAGE_OVERHEAD_BYTES
            else:
                del self._latest_executions[next(iter(self._latest_executions))]
        elif source < latest:
            return False
        elif source > latest:
            self._add(StreamEntry(EntryKind.RESTART, source.step_id, b""))
        self._latest_executions[source.step_id] = source
        return True

    def _add(self, entry: StreamEntry) -> None:
        self._entries.append(entry)
        self.last += 1
        self.size += entry.size

    def trim(self, size_max: int) -> None:
        """Drop the oldest entries until the buffer fits into ``size_max`` bytes."""
        while self.size > size_max and self._entries:
            self.size -= self._entries.popleft().size

    def read(self, after: int) -> tuple[list[StreamEntry], int, bool]:
        """Return the entries after offset ``after``, as many as fit in one reply.

        The result is (entries, offset of the last returned entry, whether entries were missed). The offset 0 means the
        start of the stream. If the entries after the offset were already dropped, or the offset does not belong to this
        buffer, reading starts at the oldest entry and the third value is true.
        """
        dropped_through = self.last - len(self._entries)
        # `_start` is the offset just before the stream's first entry.
        position = after or self._start
        has_gap = not dropped_through <= position <= self.last
        if has_gap:
            position = dropped_through
        # Listeners are usually near the end, so the search starts there.
        unread = list(islice(reversed(self._entries), self.last - position))
        page: list[StreamEntry] = []
        size = 0
        for entry in reversed(unread):
            size += entry.size
            if page and size > limits.PUBSUB_REPLY_BYTES_MAX:
                break
            page.append(entry)
        return page, position + len(page), has_gap
