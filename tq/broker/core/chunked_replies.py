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
from tq.broker.core.requester import Asker
from tq.errors import Backpressure, TqError
from tq.protocol.messages import Message
from tq.system import Clock

AT_ONCE: Final = 3
SHORT_MAX: Final = 20
"""That are made in a turn, if none of them takes a whole piece."""
BEGUN_MAX: Final = 10 * SHORT_MAX
"""That are begun at once between two turns; each piece counts as SHORT_MAX."""
ANSWERS_MAX: Final = 64
"""Under way at once: each holds what it has made."""
ASKER_ANSWERS_MAX: Final = 16
"""Of these, for one asker: no one takes the places of all others."""
READ_MS: Final = 50
"""Until it is looked whether anybody has read what he had."""
LARGE_BYTES: Final = limits.MIB
IDLE_MS: Final = 5_000


class SlicedAnswers:
    def __init__(self, context: NodeContext) -> None:
        self._wake = context.wake
        self._deadlines = context.deadlines
        self._unread = Unread(context.clock)
        self._look: Deadline | None = None  # while all have much to read
        self._begun = 0  # since the last turn
        self._works: deque[tuple[Asker | None, Iterator[object]]] = deque()  # and whom it answers, if it ends with him

    def answer(self, asker: Asker, rid: int, pieces: Iterator[object], *, is_owed: bool = False) -> None:
        """Have the request answered by ``pieces``, which sends the reply at its end. A long one is refused where too
        many are under way, unless ``is_owed``: the request was taken before, and is bounded by who holds it."""
        if not self._begin(asker, _answering(asker, rid, pieces)) or is_owed:
            return
        askers = [other for other, _pieces in self._works if other is not None]
        if len(askers) > ANSWERS_MAX or askers.count(asker) > ASKER_ANSWERS_MAX:
            self._works.pop()
            asker.send_error(
                rid,
                Backpressure("this node is already computing too many large responses. Try again later", retry_after=1),
            )

    def send(self, asker: Asker, rid: int, make: Callable[[], tuple[Message, int]]) -> None:
        """Answer with a message that may be large. make: returns its size, too, and may be called again."""
        made = None
        if self._begun < BEGUN_MAX and not _has_much_to_read(asker):
            try:
                made = make()
            except TqError as error:
                asker.send_error(rid, error)
                return
            if made[1] <= LARGE_BYTES:  # as almost every one
                self._begun += 1
                asker.send(made[0])
                return
        self.answer(asker, rid, self._sending(asker, make, made), is_owed=True)

    def work(self, pieces: Iterator[object]) -> None:
        """Have it done, whoever leaves meanwhile. The caller bounds how much there can be."""
        self._begin(None, pieces)

    def run_once(self) -> None:
        """At each turn: a piece of what has waited longest."""
        self._begun = 0
        if self._look is not None:
            self._look.cancel()
            self._look = None
        short = 0
        for _ in range(len(self._works)):
            asker, pieces = self._works.popleft()
            if _has_much_to_read(asker):
                self._works.append((asker, pieces))
                continue
            piece = next(pieces, _END)
            is_long = piece is not _END
            if is_long:
                self._works.append((asker, pieces))
            if piece is _NO_ROOM:
                continue
            short += 1
            if is_long or short == SHORT_MAX:
                self._wake()
                return
        if self._works:
            self._look = self._deadlines.after(READ_MS, self._look_again)

    @property
    def goes_on(self) -> bool:
        """Whether there is more to do now."""
        return bool(self._works) and self._look is None

    def _look_again(self) -> None:
        self._look = None
        self._wake()

    def __len__(self) -> int:
        return len(self._works)

    def _sending(
        self, asker: Asker, make: Callable[[], tuple[Message, int]], made: tuple[Message, int] | None
    ) -> Iterator[object]:
        made = made or make()
        if made[1] > LARGE_BYTES and not self._unread.has_room():
            made = None  # else all who wait would hold one
            while not self._unread.has_room():
                yield _NO_ROOM
            made = make()
        message, size = made
        del made
        asker.send(message)
        del message
        if size > LARGE_BYTES:
            self._unread.add(asker)
            yield from range(size // LARGE_BYTES)  # it took as long as so many pieces

    def _begin(self, asker: Asker | None, pieces: Iterator[object]) -> bool:
        """Whether there is more to do: then it stands last."""
        if self._begun < BEGUN_MAX and not _has_much_to_read(asker):
            for _ in range(AT_ONCE):
                if not _goes_on(pieces):
                    self._begun += 1
                    return False
                self._begun += SHORT_MAX
        self._works.append((asker, pieces))
        self._wake()
        return True


class Unread:
    """Large answers that clients have not read yet: so many bytes of them are held, for all together. Then the next one
    waits, and who reads nothing meanwhile has to go."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._readers: dict[Asker, tuple[int, int]] = {}  # what was left to read, and since when it is so much

    def add(self, asker: Asker) -> None:
        """It was sent a large answer."""
        self._readers[asker] = asker.out_bytes, self._clock.monotonic_ms()

    def has_room(self) -> bool:
        """For another one. Asked again and again by who waits for it."""
        total, now_ms = 0, self._clock.monotonic_ms()
        for asker, (left, _since_ms) in list(self._readers.items()):
            total += asker.out_bytes
            if asker.out_bytes <= LARGE_BYTES:
                del self._readers[asker]
            elif asker.out_bytes != left:
                self._readers[asker] = asker.out_bytes, now_ms
        if total < limits.UNREAD_BYTES_MAX:
            return True
        for asker, (_left, since_ms) in list(self._readers.items()):
            if now_ms - since_ms >= IDLE_MS:
                asker.end(
                    Backpressure(
                        "the broker closed this connection because the client stopped reading a large response while "
                        "other clients were waiting",
                        retry_after=1,
                    )
                )
        return False


def _has_much_to_read(asker: Asker | None) -> bool:
    return asker is not None and asker.out_bytes > READ_PAUSE_BYTES


def _goes_on(pieces: Iterator[object]) -> bool:
    return next(pieces, _END) is not _END


_END: Final = object()
_NO_ROOM: Final = object()


def _answering(asker: Asker, rid: int, pieces: Iterator[object]) -> Iterator[object]:
    """Until its asker has left. An error is the answer."""
    try:
        for piece in pieces:
            yield piece
            if asker.is_closed:
                return
    except TqError as error:
        asker.send_error(rid, error)
