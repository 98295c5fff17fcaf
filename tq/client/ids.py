"""Ids: UUIDv7, made here so that a repeated submit names the same task; text for people, 16 bytes for the wire.

The store keeps tasks in order of their ids, so ids that rise with time keep its writes together. One maker
gives strictly rising ids: within a millisecond it counts up from a random start, and when the clock steps
back it goes on with its last one.

No lock: whoever asks in a signal handler or a ``__del__`` may have interrupted the one that would hold it. What is
shared changes by single operations of the interpreter: the counter of a millisecond gives each number once, and
``setdefault`` gives all who begin a millisecond the same counter.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from hashlib import sha256
from itertools import count as counter
from itertools import islice

from tq.client.fork_safety import register_for_fork
from tq.errors import InvalidRequest
from tq.model.task_spec import promise_id as promise_id
from tq.system import Clock, Random

TaskId = str | bytes | uuid.UUID
"""What callers may give: the text of a UUID, its 16 bytes, or the object."""

_TAIL_BITS = 62
_START_RANGE = 1 << _TAIL_BITS - 1  # the upper half is room to count
_COUNTERS_KEPT = 8  # milliseconds; more than one for threads that were held up between two steps
_VERSION = 7 << 76
_VARIANT = 2 << 62


class IdGenerator:
    """Safe for threads, and to be asked again in the middle of itself: all callers of one client share it."""

    def __init__(self, clock: Clock, random: Random) -> None:
        self._clock = clock
        self._random = random
        self._latest_ms = -1
        self._counters: dict[int, Iterator[int]] = {}  # of the latest milliseconds
        register_for_fork(self)

    def begin_anew(self) -> None:
        """In the child of a fork: the ids to come are the parent's."""
        self._latest_ms += 1
        self._counters = {}

    def take(self, count: int) -> Sequence[int]:
        """``count`` ids as whole numbers, rising; ``n.to_bytes(16, "big")`` is the id."""
        ms = max(self._clock.wall_ms(), self._latest_ms)
        ids = self._counters.get(ms)
        while ids is None:
            ids = self._start_counter(ms)
            if ms < self._latest_ms:
                # This caller was delayed, so the counter may be a second one for its millisecond, with lower IDs.
                ms = self._latest_ms
                ids = self._counters.get(ms)
        return list(islice(ids, count))

    def _start_counter(self, ms: int) -> Iterator[int]:
        chance = int.from_bytes(self._random.bytes(10), "big")
        head = ms << 80 | _VERSION | (chance & 0xFFF) << 64 | _VARIANT
        counters = self._counters
        ids = counters.setdefault(ms, counter(head | (chance >> 12) % _START_RANGE))
        if ms > self._latest_ms:
            self._latest_ms = ms
        for old_ms in sorted(counters)[:-_COUNTERS_KEPT]:
            counters.pop(old_ms, None)
        return ids


class KeyedIdGenerator:
    """Ids out of a key: who asks again with the same one gets the same ids, in any process."""

    def __init__(self, key: str) -> None:
        self._key = key.encode()
        self._numbers = counter()

    def take(self, count: int) -> Sequence[int]:
        return [self._derive_id(number) for number in islice(self._numbers, count)]

    def _derive_id(self, number: int) -> int:
        return uuid.UUID(bytes=sha256(b"%d %s" % (number, self._key)).digest()[:16], version=5).int


def to_bytes(field: str, value: TaskId) -> bytes:
    """The 16 bytes of an id. Raises InvalidRequest naming ``field``."""
    if value.__class__ is str:
        try:
            return uuid.UUID(value).bytes
        except ValueError:
            pass
    elif isinstance(value, uuid.UUID):
        return value.bytes
    elif isinstance(value, (bytes, bytearray, memoryview)) and len(value) == 16:
        return bytes(value)
    hint = ". Pass the object's `.id`" if hasattr(value, "id") else ""
    raise InvalidRequest.of(field, value, f"must be a UUID: a string, 16 bytes or a uuid.UUID{hint}")


def to_text(raw: bytes) -> str:
    """``8-4-4-4-12`` hexadecimal digits."""
    digits = raw.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
