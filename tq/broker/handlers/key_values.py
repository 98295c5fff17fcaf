"""Notes: values under keys, each for a time (``tq/statemachine/key_values.py``). They are written by the log, and read
and waited for on every node."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

import attrs

from tq import limits
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.deferred_replies import replying
from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import ITEM_BYTES, bounded, bounded_bytes
from tq.broker.core.requester import Asker
from tq.broker.replica.replica import Replica
from tq.errors import Backpressure
from tq.protocol import messages as m
from tq.statemachine import commands, key_values

KEYS_MAX: Final = 4 * limits.WAITS_MAX
"""That all who wait have named."""
PIECE_BYTES: Final = limits.MIB
KEY_COST: Final = 4 * limits.KIB
"""To look for one takes as long as to read so much."""


@attrs.define(eq=False)
class Reader:
    """Who waits for one of these keys."""

    asker: Asker
    message: m.ReadNotes
    deadline: Deadline | None = None


class KeyValueRequests:
    def __init__(self, replica: Replica, propose: Propose, deadlines: Deadlines) -> None:
        self._replica = replica
        self._propose = propose
        self._deadlines = deadlines
        self._by_key: dict[str, dict[Reader, None]] = {}
        self._count = 0
        self._keys = 0

    def change(self, asker: Asker, message: m.ChangeNotes) -> None:
        items, rid = message.items, message.rid
        bounded("items", len(items), 1, limits.BATCH_TASKS_MAX)
        if message.ranks is not None:
            bounded("ranks", len(message.ranks), len(items), len(items))
            items = [item if rank is None else [*item, rank] for item, rank in zip(items, message.ranks, strict=True)]
        size = sum(len(item[2]) for item in items if isinstance(item[2], bytes))
        bounded_bytes("items", size, "values")
        self._propose(
            commands.NotesChange(items),
            len(items),
            size + len(items) * ITEM_BYTES,
            replying(asker, rid, lambda answers, index: m.ChangeNotesReply(rid, index, answers)),
        )

    def read(self, asker: Asker, message: m.ReadNotes) -> None:
        bounded("keys", len(message.keys), 1, limits.BATCH_TASKS_MAX)
        self._replica.once_applied(asker, message.rid, message.min_index, lambda: self._look(asker, message))

    def changed(self, keys: Iterable[str]) -> None:
        """An entry has written them."""
        if self._by_key:
            for key in keys:
                for reader in list(self._by_key.get(key, ())):
                    self._end(reader)

    def begin_anew(self) -> None:
        """What is here now may have been written at any time."""
        for readers in list(self._by_key.values()):
            for reader in list(readers):
                self._end(reader)

    def __len__(self) -> int:
        return self._count

    # ---- who waits ---------------------------------------------------------------------------------

    def _look(self, asker: Asker, message: m.ReadNotes) -> None:
        unchecked = deque(message.keys)
        if not message.wait_ms or self._find_newer(unchecked, message.after):
            self._answer(asker, message)
            return
        if self._count >= limits.WAITS_MAX or self._keys + len(message.keys) > KEYS_MAX:
            raise Backpressure(
                "this node has reached its limit of concurrent wait requests. Try again later", retry_after=1
            )
        self._count += 1
        self._keys += len(message.keys)
        reader = Reader(asker, message)
        for key in message.keys:
            self._by_key.setdefault(key, {})[reader] = None
        reader.deadline = self._deadlines.after(message.wait_ms, lambda: self._end(reader))
        asker.on_close[message.rid] = lambda: self._forget(reader)
        if unchecked:
            self._replica.sliced_answers.work(self._check_remaining(reader, unchecked))

    def _find_newer(self, unchecked: deque[str], after: int) -> bool:
        """Take keys from ``unchecked`` for one piece of work. Return whether one was written after that index."""
        cost = 0
        while unchecked and cost < PIECE_BYTES:
            index, value = key_values.read(self._replica.txn, unchecked.popleft()) or (0, b"")
            if index > after:
                return True
            cost += len(value) + KEY_COST
        return False

    def _check_remaining(self, reader: Reader, unchecked: deque[str]) -> Iterator[None]:
        """Check the other keys in pieces. The reader is already registered, so it misses no write in between."""
        while unchecked and reader in self._by_key.get(unchecked[0], ()):
            if self._find_newer(unchecked, reader.message.after):
                self._end(reader)
                return
            yield

    def _end(self, reader: Reader) -> None:
        self._forget(reader)
        self._answer(reader.asker, reader.message, is_owed=True)

    def _forget(self, reader: Reader) -> None:
        self._count -= 1
        self._keys -= len(reader.message.keys)
        reader.asker.on_close.pop(reader.message.rid, None)
        if reader.deadline is not None:
            reader.deadline.cancel()
        for key in dict.fromkeys(reader.message.keys):
            readers = self._by_key[key]
            del readers[reader]
            if not readers:
                del self._by_key[key]

    def _answer(self, asker: Asker, message: m.ReadNotes, *, is_owed: bool = False) -> None:
        self._replica.sliced_answers.answer(asker, message.rid, self._read(asker, message), is_owed=is_owed)

    def _read(self, asker: Asker, message: m.ReadNotes) -> Iterator[None]:
        """What is written meanwhile may be in it, and then comes again to who asks for what is behind its index."""
        index, size, cost = self._replica.applied_index, 0, 0
        values: list[bytes | None] = []
        for key in message.keys:
            note = key_values.read(self._replica.txn, key)
            length = 0 if note is None else len(note[1])
            size, cost = size + length, cost + length + KEY_COST
            if values and size > limits.BATCH_BYTES_MAX:
                break
            values.append(None if note is None else note[1])
            if cost >= PIECE_BYTES:
                cost = 0
                yield
        asker.send(m.ReadNotesReply(message.rid, index, values))
