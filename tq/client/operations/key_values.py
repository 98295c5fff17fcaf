"""Client methods for publish/subscribe messages and for notes, a replicated key-value store with expiry."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, Literal

from tq import limits
from tq.client.effects import Ask, Verb, bind, expect
from tq.client.ids import TaskId, to_bytes
from tq.client.models import Heard
from tq.client.operations.base import Asking
from tq.client.validation import as_bytes, duration_ms, items, text, texts, whole
from tq.errors import InvalidRequest, Unsupported
from tq.protocol import messages as m

CHANGES: Final = ("set", "remove", "keep", "count")
WORDS: Final = "a list of (topic, key, data)"
TOPICS: Final = "a list of (topic, key), where a key of None matches all keys"
NOTES: Final = 'a list of (operation, key, body, seconds), where operation is "set", "remove", "keep" or "count"'


class NoteVerbs(Asking):
    def tell(self, words: Iterable[tuple[str, str, bytes]], *, timeout: float | None = None) -> Verb[int]:
        """Publish messages to the current subscribers (see ``hear``). Messages are not stored and can be lost.

        Args:
            words: Up to 1,000 messages, as ``(topic, key, data)`` tuples.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            The number of subscribers reached, summed over all messages.
        """
        rows = [
            [text("topic", topic), text("key", key), as_bytes("data", data)]
            for topic, key, data in _rows("words", words, 3, WORDS)
        ]
        return (yield from self.ask(lambda rid: m.Tell(rid, rows), m.TellReply, timeout)).reached

    def hear(
        self,
        ear: TaskId,
        topics: Iterable[tuple[str, str | None]],
        after: int = 0,
        wait: float = 0,
        *,
        timeout: float | None = None,
    ) -> Verb[Heard]:
        """Subscribe to topics, and return the messages published with ``tell`` since the previous call.

        Between calls, the leader buffers up to 8 MiB of messages for one minute. They are lost if the leader changes.

        Args:
            ear: The subscriber ID. Generate a UUID and use it for every call.
            topics: The ``(topic, key)`` pairs to subscribe to. A key of None matches all keys. An empty list ends the
                subscription.
            after: The ``last`` value from the previous call, or 0 for the first call.
            wait: Seconds to wait for a message, capped at 30. Defaults to 0.
            timeout: Request timeout in seconds, in addition to ``wait``. Defaults to the client's ``timeout``.

        Returns:
            The messages, and the sequence number to pass as ``after`` in the next call.
        """
        raw, after = to_bytes("ear", ear), whole("after", after)
        rows = [
            [text("topics", topic), None if key is None else text("topics", key)]
            for topic, key in _rows("topics", topics, 2, TOPICS)
        ]
        wait_ms = min(duration_ms("wait", wait), limits.WAIT_MS_MAX)
        reply = yield Ask(lambda rid: m.Hear(rid, raw, rows, after, wait_ms), self.deadline_ms(timeout) + wait_ms)
        heard = expect(reply, m.HearReply)
        return Heard(heard.last, tuple((topic, key, data) for topic, key, data in heard.words))

    def change_notes(
        self,
        changes: Iterable[
            tuple[str, str, bytes | str | None, float] | tuple[Literal["set"], str, bytes | str, float, int]
        ],
        *,
        timeout: float | None = None,
    ) -> Verb[list[int]]:
        """Write to the broker's replicated key-value store, whose entries (notes) expire.

        Each change is a tuple ``(operation, key, body, seconds)``, where ``seconds`` is the time to live:

        - ``"set"`` stores the bytes in ``body``. An optional fifth item is an integer rank: an existing note with a
          higher rank is not overwritten. Ranks are ignored while any node is too old to support them.
        - ``"remove"`` deletes the note.
        - ``"keep"`` gives the note a new time to live.
        - ``"count"`` adds the string in ``body`` to a counter of distinct members.

        Args:
            changes: Up to 1,000 changes.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One integer per change. It is 1 if the note already existed, 0 if it did not, and 2 if a note with a higher
                rank was kept. For ``"count"``, it is the member's position starting at 1, or 0 if the key has since
                been removed.

        Example:
            ```python
            client.change_notes([("set", "greeting", b"hello", 3600)])
            index, (value,) = client.notes(["greeting"])
            ```
        """
        rows, ranks = [], []
        for what, key, body, seconds, *rank in _rows("changes", changes, 4, NOTES, 5):
            rows.append([_change(what), text("key", key), _body(what, body), duration_ms("seconds", seconds)])
            ranks.append(whole("rank", rank[0]) if rank else None)
            if rank and what != "set":
                raise InvalidRequest.of("rank", rank[0], 'is allowed only for the "set" operation')
        if any(rank is not None for rank in ranks):
            try:
                reply = yield from self.ask(lambda rid: m.ChangeNotes(rid, rows, ranks), m.ChangeNotesReply, timeout)
            except Unsupported:
                pass
            else:
                return reply.items
        return (yield from self.ask(lambda rid: m.ChangeNotes(rid, rows), m.ChangeNotesReply, timeout)).items

    def notes(
        self, keys: Sequence[str], *, after: int = 0, wait: float = 0, timeout: float | None = None
    ) -> Verb[tuple[int, list[bytes | None]]]:
        """Read values from the broker's key-value store (see ``change_notes``), optionally waiting for a change.

        Args:
            keys: Up to 1,000 keys.
            after: With ``wait``, return as soon as one of the keys has been written after this log index.
            wait: Seconds to wait for such a write, capped at 30. Defaults to 0.
            timeout: Request timeout in seconds, in addition to ``wait``. Defaults to the client's ``timeout``.

        Returns:
            The log index of the read, and a list of the values in order, with None for each missing key.
        """
        wanted, after = texts("keys", keys), whole("after", after)
        wait_ms = min(duration_ms("wait", wait), limits.WAIT_MS_MAX)
        values: list[bytes | None] = []
        while True:  # large ones come in several answers
            asked = wanted[len(values) :], wait_ms
            make = bind(asked, lambda rid, asked: m.ReadNotes(rid, asked[0], after, asked[1], self.seen()))
            reply = expect((yield Ask(make, self.deadline_ms(timeout) + wait_ms)), m.ReadNotesReply)
            values += reply.notes
            wait_ms = 0
            if len(values) >= len(wanted):
                return reply.index, values


def _rows(field: str, value: Any, size: int, what: str, size_max: int = 0) -> list[Any]:
    found = items(field, value, what)
    for row in found:
        if not isinstance(row, (tuple, list)) or not size <= len(row) <= max(size, size_max):
            raise InvalidRequest.of(field, row, f"must be {what}")
    return found


def _change(what: Any) -> int:
    if not isinstance(what, str) or what not in CHANGES:
        raise InvalidRequest.of("what", what, f"the operation must be one of {', '.join(CHANGES)}")
    return CHANGES.index(what)


def _body(what: str, body: Any) -> bytes | str | None:
    if what == "set":
        return as_bytes("body", body)
    return text("body", body) if what == "count" else None
