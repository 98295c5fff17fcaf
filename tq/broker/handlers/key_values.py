"""Notes: values under keys, each for a time (``tq/statemachine/key_values.py``). They are written by the log, and read
and waited for on every node."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

import attrs

from tq import limits
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import ITEM_BYTES, check_batch_bytes, check_range
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.errors import Backpressure
from tq.protocol import messages as m
from tq.statemachine import commands, key_values

WATCHED_KEYS_MAX: Final = 4 * limits.WAITS_MAX
"""That all who wait have named."""
CHUNK_BYTES: Final = limits.MIB
KEY_COST_BYTES: Final = 4 * limits.KIB
"""To look for one takes as long as to read so much."""


@attrs.define(eq=False)
class KeyWaiter:
    """Who waits for one of these keys."""

    requester: Requester
    message: m.ReadNotes
    deadline: Deadline | None = None


class KeyValueHandlers:
    def __init__(self, replica: Replica, propose: Propose, deadlines: Deadlines) -> None:
        self._replica = replica
        self._propose = propose
        self._deadlines = deadlines
        self._waiters_by_key: dict[str, dict[KeyWaiter, None]] = {}
        self._waiter_count = 0
        self._watched_key_count = 0

    def change(self, asker: Requester, message: m.ChangeNotes) -> None:
        items, rid = message.items, message.rid
        check_range("items", len(items), 1, limits.BATCH_TASKS_MAX)
        if message.ranks is not None:
            check_range("ranks", len(message.ranks), len(items), len(items))
            items = [item if rank is None else [*item, rank] for item, rank in zip(items, message.ranks, strict=True)]
        size = sum(len(item[2]) for item in items if isinstance(item[2], bytes))
        check_batch_bytes("items", size, "values")
        self._propose(
            commands.NotesChange(items),
            len(items),
            size + len(items) * ITEM_BYTES,
            make_responder(asker, rid, lambda answers, index: m.ChangeNotesReply(rid, index, answers)),
        )

    def read(self, asker: Requester, message: m.ReadNotes) -> None:
        check_range("keys", len(message.keys), 1, limits.BATCH_TASKS_MAX)
        self._replica.when_applied(asker, message.rid, message.min_index, lambda: self._reply_or_wait(asker, message))

    def on_keys_written(self, keys: Iterable[str]) -> None:
        """An entry has written them."""
        if self._waiters_by_key:
            for key in keys:
                for reader in list(self._waiters_by_key.get(key, ())):
                    self._wake(reader)

    def wake_all(self) -> None:
        """What is here now may have been written at any time."""
        for readers in list(self._waiters_by_key.values()):
            for reader in list(readers):
                self._wake(reader)

    def __len__(self) -> int:
        return self._waiter_count

    # ---- who waits ---------------------------------------------------------------------------------

    def _reply_or_wait(self, asker: Requester, message: m.ReadNotes) -> None:
        unchecked = deque(message.keys)
        if not message.wait_ms or self._find_newer(unchecked, message.after):
            self._reply(asker, message)
            return
        if self._waiter_count >= limits.WAITS_MAX or self._watched_key_count + len(message.keys) > WATCHED_KEYS_MAX:
            raise Backpressure(
                "this node has reached its limit of concurrent wait requests. Try again later", retry_after=1
            )
        self._waiter_count += 1
        self._watched_key_count += len(message.keys)
        reader = KeyWaiter(asker, message)
        for key in message.keys:
            self._waiters_by_key.setdefault(key, {})[reader] = None
        reader.deadline = self._deadlines.call_later(message.wait_ms, lambda: self._wake(reader))
        asker.on_close[message.rid] = lambda: self._remove_waiter(reader)
        if unchecked:
            self._replica.chunked_replies.run_job(self._check_remaining(reader, unchecked))

    def _find_newer(self, unchecked: deque[str], after: int) -> bool:
        """Take keys from ``unchecked`` for one piece of work. Return whether one was written after that index."""
        cost = 0
        while unchecked and cost < CHUNK_BYTES:
            index, value = key_values.read(self._replica.txn, unchecked.popleft()) or (0, b"")
            if index > after:
                return True
            cost += len(value) + KEY_COST_BYTES
        return False

    def _check_remaining(self, reader: KeyWaiter, unchecked: deque[str]) -> Iterator[None]:
        """Check the other keys in pieces. The reader is already registered, so it misses no write in between."""
        while unchecked and reader in self._waiters_by_key.get(unchecked[0], ()):
            if self._find_newer(unchecked, reader.message.after):
                self._wake(reader)
                return
            yield

    def _wake(self, reader: KeyWaiter) -> None:
        self._remove_waiter(reader)
        self._reply(reader.requester, reader.message, is_admitted=True)

    def _remove_waiter(self, reader: KeyWaiter) -> None:
        self._waiter_count -= 1
        self._watched_key_count -= len(reader.message.keys)
        reader.requester.on_close.pop(reader.message.rid, None)
        if reader.deadline is not None:
            reader.deadline.cancel()
        for key in dict.fromkeys(reader.message.keys):
            readers = self._waiters_by_key[key]
            del readers[reader]
            if not readers:
                del self._waiters_by_key[key]

    def _reply(self, asker: Requester, message: m.ReadNotes, *, is_admitted: bool = False) -> None:
        self._replica.chunked_replies.reply(
            asker, message.rid, self._read_values(asker, message), is_admitted=is_admitted
        )

    def _read_values(self, asker: Requester, message: m.ReadNotes) -> Iterator[None]:
        """What is written meanwhile may be in it, and then comes again to who asks for what is behind its index."""
        index, size, cost = self._replica.applied_index, 0, 0
        values: list[bytes | None] = []
        for key in message.keys:
            note = key_values.read(self._replica.txn, key)
            length = 0 if note is None else len(note[1])
            size, cost = size + length, cost + length + KEY_COST_BYTES
            if values and size > limits.BATCH_BYTES_MAX:
                break
            values.append(None if note is None else note[1])
            if cost >= CHUNK_BYTES:
                cost = 0
                yield
        asker.send(m.ReadNotesReply(message.rid, index, values))
