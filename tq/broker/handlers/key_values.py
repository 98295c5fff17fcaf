"""Handlers for the key-value store, whose values expire after a set time.

Writes go through the log. Every node serves reads, including reads that wait for a key to be written.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

import attrs

from tq import limits
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.handler_table import handles
from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import ITEM_BYTES, check_batch_bytes, check_range
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.errors import Backpressure
from tq.protocol import messages as m
from tq.statemachine import commands, key_values

WATCHED_KEYS_MAX: Final = 4 * limits.WAITS_MAX
"""The limit on the total number of keys that all waiting reads are watching."""
CHUNK_BYTES: Final = limits.MIB
KEY_COST_BYTES: Final = 4 * limits.KIB
"""Looking up one key takes about as long as reading this many bytes."""


@attrs.define(eq=False)
class KeyWaiter:
    """A read that is waiting until one of its keys is written."""

    requester: Requester
    message: m.GetKeyValues
    deadline: Deadline | None = None


class KeyValueHandlers:
    """The handlers that read and write the key-value store."""

    def __init__(self, replica: Replica, propose: Propose, deadlines: Deadlines) -> None:
        self._replica = replica
        self._propose = propose
        self._deadlines = deadlines
        # The reads that are waiting for a write to each key. The inner dicts are ordered sets.
        self._waiters_by_key: dict[str, dict[KeyWaiter, None]] = {}
        # The number of waiting reads, and the total number of their keys. Both are limited.
        self._waiter_count = 0
        self._watched_key_count = 0

    @handles(m.UpdateKeyValues)
    def change(self, requester: Requester, message: m.UpdateKeyValues) -> None:
        """Propose a batch of key-value writes, and reply with each write's result.

        A write may have a rank, an integer that keeps it from overwriting a value with a higher rank. The request lists
        the ranks separately, whereas the log command expects each rank at the end of its write.
        """
        items, rid = message.items, message.rid
        check_range("items", len(items), 1, limits.BATCH_TASKS_MAX)
        if message.ranks is not None:
            check_range("ranks", len(message.ranks), len(items), len(items))
            items = [item if rank is None else [*item, rank] for item, rank in zip(items, message.ranks, strict=True)]
        size = sum(len(value) for _action, _key, value, *_ in items if isinstance(value, bytes))
        check_batch_bytes("items", size, "values")
        self._propose(
            commands.KeyValuesUpdate(items),
            len(items),
            size + len(items) * ITEM_BYTES,
            make_responder(requester, rid, lambda results, index: m.UpdateKeyValuesReply(rid, index, results)),
        )

    @handles(m.GetKeyValues)
    def read(self, requester: Requester, message: m.GetKeyValues) -> None:
        """Handle a client's request for the values of some keys.

        The request is served once this node has applied the log up to ``min_index``, so that the values are recent
        enough. If it has a ``wait_ms``, it is a long poll that may also wait for a write to one of the keys.
        """
        check_range("keys", len(message.keys), 1, limits.BATCH_TASKS_MAX)
        self._replica.when_applied(
            requester, message.rid, message.min_index, lambda: self._reply_or_wait(requester, message)
        )

    def on_keys_written(self, keys: Iterable[str]) -> None:
        """Wake the reads that are waiting for any of these keys."""
        if self._waiters_by_key:
            for key in keys:
                for waiter in list(self._waiters_by_key.get(key, ())):
                    self._wake(waiter)

    def wake_all(self) -> None:
        """Respond to all waiting reads, because a snapshot may have changed any key or the broker is stopping."""
        for waiters in list(self._waiters_by_key.values()):
            for waiter in list(waiters):
                self._wake(waiter)

    def __len__(self) -> int:
        """Return the number of reads that are waiting for a write."""
        return self._waiter_count

    # ---- waiting reads -----------------------------------------------------------------------------

    def _reply_or_wait(self, requester: Requester, message: m.GetKeyValues) -> None:
        """Respond to a key-value read now, or register it to wait up to ``wait_ms`` for a write to one of its keys.

        The read does not wait if a key was already written after the log index ``message.after``. Raise Backpressure if
        too many reads are waiting.
        """
        unchecked = deque(message.keys)  # ``_find_newer`` removes the keys that it has checked.
        if not message.wait_ms or self._find_newer(unchecked, message.after):
            self._reply(requester, message)
            return
        if self._waiter_count >= limits.WAITS_MAX or self._watched_key_count + len(message.keys) > WATCHED_KEYS_MAX:
            raise Backpressure(
                "this node has reached its limit of concurrent wait requests. Try again later", retry_after=1
            )
        self._waiter_count += 1
        self._watched_key_count += len(message.keys)
        waiter = KeyWaiter(requester, message)
        for key in message.keys:
            self._waiters_by_key.setdefault(key, {})[waiter] = None
        waiter.deadline = self._deadlines.call_later(message.wait_ms, lambda: self._wake(waiter))
        requester.on_close[message.rid] = lambda: self._remove_waiter(waiter)
        if unchecked:  # There were too many keys to check at once, so check the rest in the background.
            self._replica.chunked_replies.run_job(self._check_remaining(waiter, unchecked))

    def _find_newer(self, unchecked: deque[str], after: int) -> bool:
        """Return whether any of the next keys in ``unchecked`` was written after the log index ``after``.

        Checked keys are removed from ``unchecked``. One call reads only about ``CHUNK_BYTES``, so keys may remain even
        if the result is False.
        """
        cost = 0
        while unchecked and cost < CHUNK_BYTES:
            index, value = key_values.read(self._replica.txn, unchecked.popleft()) or (0, b"")
            if index > after:
                return True
            cost += len(value) + KEY_COST_BYTES
        return False

    def _check_remaining(self, waiter: KeyWaiter, unchecked: deque[str]) -> Iterator[None]:
        """Check the rest of a waiting read's keys for a newer value, for as long as the read is waiting.

        A write between two chunks is not missed, because the read is already registered for its keys.
        """
        while unchecked and waiter in self._waiters_by_key.get(unchecked[0], ()):
            if self._find_newer(unchecked, waiter.message.after):
                self._wake(waiter)
                return
            yield

    def _wake(self, waiter: KeyWaiter) -> None:
        self._remove_waiter(waiter)
        # A new read is rejected if too many large responses are being sent. This read skips that check, because it was
        # already accepted under the limit on waiting reads.
        self._reply(waiter.requester, waiter.message, skip_limit=True)

    def _remove_waiter(self, waiter: KeyWaiter) -> None:
        self._waiter_count -= 1
        self._watched_key_count -= len(waiter.message.keys)
        waiter.requester.on_close.pop(waiter.message.rid, None)
        if waiter.deadline is not None:
            waiter.deadline.cancel()
        for key in dict.fromkeys(waiter.message.keys):
            waiters = self._waiters_by_key[key]
            del waiters[waiter]
            if not waiters:
                del self._waiters_by_key[key]

    def _reply(self, requester: Requester, message: m.GetKeyValues, *, skip_limit: bool = False) -> None:
        """Send the values in chunks. With ``skip_limit``, do so even if too many large responses are in progress."""
        self._replica.chunked_replies.reply(
            requester, message.rid, self._read_values(requester, message), skip_limit=skip_limit
        )

    def _read_values(self, requester: Requester, message: m.GetKeyValues) -> Iterator[None]:
        """Send the values of the requested keys.

        If the values exceed ``BATCH_BYTES_MAX``, only the first ones are sent. The reply carries the log index at which
        reading began. A value may be newer than that index, in which case the client's next read returns it again.
        """
        index, reply_bytes, bytes_since_yield = self._replica.applied_index, 0, 0
        values: list[bytes | None] = []
        for key in message.keys:
            # This is ``(log index of the last write, value)``, or None if the key does not exist.
            stored = key_values.read(self._replica.txn, key)
            length = 0 if stored is None else len(stored[1])
            reply_bytes, bytes_since_yield = reply_bytes + length, bytes_since_yield + length + KEY_COST_BYTES
            if values and reply_bytes > limits.BATCH_BYTES_MAX:
                break
            values.append(None if stored is None else stored[1])
            if bytes_since_yield >= CHUNK_BYTES:
                bytes_since_yield = 0
                yield
        requester.send(m.GetKeyValuesReply(message.rid, index, values))
