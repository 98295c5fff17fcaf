"""Answers that take longer than the loop may stand still: made a piece at a time, and all others are served in between.

Whoever makes one is a generator that yields after about a millisecond of work. The first pieces are done
at once, and mostly they are all there is; but of a thousand that one event brings, most wait for a later turn. Who has
much to read yet gets no more made.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from tq import limits
from tq.broker.core.context import NodeContext
from tq.broker.core.deadlines import Deadline
from tq.broker.core.framing import READ_PAUSE_BYTES
from tq.broker.core.requester import Requester
from tq.errors import Backpressure, TqError
from tq.protocol.messages import Message
from tq.system import Clock

IMMEDIATE_CHUNKS: Final = 3
SHORT_REPLIES_PER_TURN: Final = 20
"""That are made in a turn, if none of them takes a whole piece."""
IMMEDIATE_BUDGET: Final = 10 * SHORT_REPLIES_PER_TURN
"""That are begun at once between two turns; each piece counts as SHORT_MAX."""
REPLIES_MAX: Final = 64
"""Under way at once: each holds what it has made."""
REPLIES_PER_REQUESTER_MAX: Final = 16
"""Of these, for one asker: no one takes the places of all others."""
BLOCKED_POLL_MS: Final = 50
"""Until it is looked whether anybody has read what he had."""
LARGE_BYTES: Final = limits.MIB
STALLED_READER_MS: Final = 5_000


class ChunkedReplies:
    def __init__(self, context: NodeContext) -> None:
        self._wake = context.wake
        self._deadlines = context.deadlines
        self._unread = UnreadReplies(context.clock)
        self._poll_deadline: Deadline | None = None  # while all have much to read
        self._budget_used = 0  # since the last turn
        self._jobs: deque[tuple[Requester | None, Iterator[object]]] = (
            deque()
        )  # and whom it answers, if it ends with him

    def reply(self, asker: Requester, rid: int, pieces: Iterator[object], *, is_admitted: bool = False) -> None:
        """Have the request answered by ``pieces``, which sends the reply at its end. A long one is refused where too
        many are under way, unless ``is_owed``: the request was taken before, and is bounded by who holds it."""
        if not self._start(asker, _until_closed(asker, rid, pieces)) or is_admitted:
            return
        askers = [other for other, _pieces in self._jobs if other is not None]
        if len(askers) > REPLIES_MAX or askers.count(asker) > REPLIES_PER_REQUESTER_MAX:
            self._jobs.pop()
            asker.send_error(
                rid,
                Backpressure("this node is already computing too many large responses. Try again later", retry_after=1),
            )

    def send(self, asker: Requester, rid: int, make: Callable[[], tuple[Message, int]]) -> None:
        """Answer with a message that may be large. make: returns its size, too, and may be called again."""
        made = None
        if self._budget_used < IMMEDIATE_BUDGET and not _is_backlogged(asker):
            try:
                made = make()
            except TqError as error:
                asker.send_error(rid, error)
                return
            if made[1] <= LARGE_BYTES:  # as almost every one
                self._budget_used += 1
                asker.send(made[0])
                return
        self.reply(asker, rid, self._send_when_possible(asker, make, made), is_admitted=True)

    def run_job(self, pieces: Iterator[object]) -> None:
        """Have it done, whoever leaves meanwhile. The caller bounds how much there can be."""
        self._start(None, pieces)

    def run_once(self) -> None:
        """At each turn: a piece of what has waited longest."""
        self._budget_used = 0
        if self._poll_deadline is not None:
            self._poll_deadline.cancel()
            self._poll_deadline = None
        short = 0
        for _ in range(len(self._jobs)):
            asker, pieces = self._jobs.popleft()
            if _is_backlogged(asker):
                self._jobs.append((asker, pieces))
                continue
            piece = next(pieces, _FINISHED)
            is_long = piece is not _FINISHED
            if is_long:
                self._jobs.append((asker, pieces))
            if piece is _BLOCKED:
                continue
            short += 1
            if is_long or short == SHORT_REPLIES_PER_TURN:
                self._wake()
                return
        if self._jobs:
            self._poll_deadline = self._deadlines.call_later(BLOCKED_POLL_MS, self._on_poll_deadline)

    @property
    def has_runnable_work(self) -> bool:
        """Whether there is more to do now."""
        return bool(self._jobs) and self._poll_deadline is None

    def _on_poll_deadline(self) -> None:
        self._poll_deadline = None
        self._wake()

    def __len__(self) -> int:
        return len(self._jobs)

    def _send_when_possible(
        self, asker: Requester, make: Callable[[], tuple[Message, int]], made: tuple[Message, int] | None
    ) -> Iterator[object]:
        made = made or make()
        if made[1] > LARGE_BYTES and not self._unread.has_capacity():
            made = None  # else all who wait would hold one
            while not self._unread.has_capacity():
                yield _BLOCKED
            made = make()
        message, size = made
        del made
        asker.send(message)
        del message
        if size > LARGE_BYTES:
            self._unread.add(asker)
            yield from range(size // LARGE_BYTES)  # it took as long as so many pieces

    def _start(self, asker: Requester | None, pieces: Iterator[object]) -> bool:
        """Whether there is more to do: then it stands last."""
        if self._budget_used < IMMEDIATE_BUDGET and not _is_backlogged(asker):
            for _ in range(IMMEDIATE_CHUNKS):
                if not _advance(pieces):
                    self._budget_used += 1
                    return False
                self._budget_used += SHORT_REPLIES_PER_TURN
        self._jobs.append((asker, pieces))
        self._wake()
        return True


class UnreadReplies:
    """Large answers that clients have not read yet: so many bytes of them are held, for all together. Then the next one
    waits, and who reads nothing meanwhile has to go."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._readers: dict[Requester, tuple[int, int]] = {}  # what was left to read, and since when it is so much

    def add(self, asker: Requester) -> None:
        """It was sent a large answer."""
        self._readers[asker] = asker.unsent_bytes, self._clock.monotonic_ms()

    def has_capacity(self) -> bool:
        """For another one. Asked again and again by who waits for it."""
        total, now_ms = 0, self._clock.monotonic_ms()
        for asker, (left, _since_ms) in list(self._readers.items()):
            total += asker.unsent_bytes
            if asker.unsent_bytes <= LARGE_BYTES:
                del self._readers[asker]
            elif asker.unsent_bytes != left:
                self._readers[asker] = asker.unsent_bytes, now_ms
        if total < limits.UNREAD_BYTES_MAX:
            return True
        for asker, (_left, since_ms) in list(self._readers.items()):
            if now_ms - since_ms >= STALLED_READER_MS:
                asker.close_with_error(
                    Backpressure(
                        "the broker closed this connection because the client stopped reading a large response while "
                        "other clients were waiting",
                        retry_after=1,
                    )
                )
        return False


def _is_backlogged(asker: Requester | None) -> bool:
    return asker is not None and asker.unsent_bytes > READ_PAUSE_BYTES


def _advance(pieces: Iterator[object]) -> bool:
    return next(pieces, _FINISHED) is not _FINISHED


_FINISHED: Final = object()
_BLOCKED: Final = object()


def _until_closed(asker: Requester, rid: int, pieces: Iterator[object]) -> Iterator[object]:
    """Until its asker has left. An error is the answer."""
    try:
        for piece in pieces:
            yield piece
            if asker.is_closed:
                return
    except TqError as error:
        asker.send_error(rid, error)
