"""Publish/subscribe: *words* go to whoever listens now, and are written down by nobody. They are how programs that have
tq as their broker control each other, answer, and give signs of life.

The leader alone knows who subscribes. A subscriber asks again and again for what came since. What comes between two of
its questions is kept for it, within bounds, and for as long as it may ask again. A change of leader loses what was not
fetched; the subscriber registers itself at the next one, since each question says all that there is to know of it.

A thousand words for ten thousand subscribers are published in pieces: a subscriber gets at once all that is for it, and
what one publisher says comes in order.

Rejected: events pushed over a subscription (those are the log's, and each node has them by itself); a task for each
word and subscriber (a sync for what is worth nothing a moment later).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import chain
from typing import Any, Final

import attrs

from tq import limits
from tq.broker.core.chunked_replies import SlicedAnswers
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.requester import Asker
from tq.errors import Backpressure
from tq.model import cbor
from tq.protocol import messages as m

PIECE_BYTES: Final = limits.MIB
"""That are moved, or what takes as long, before others have their turn."""
SUBSCRIBER_COST: Final = 8 * limits.KIB
WORD_COST: Final = 64

Word = list[object]
"""[topic, key, data]"""
Encoded = tuple[int, bytes]
"""What a word counts, and its CBOR: one for all who get it."""
Topic = tuple[str, str | None]
"""Where a word is published, and its key; None: whatever key it has."""


@attrs.define(eq=False)
class Subscriber:
    """
    Attributes:
        last: number of the last word that was for it; ``words`` are those up to there that it has not confirmed.
        parked: who is answered when something comes, and to which request.
        deadline: when that one is answered at the latest, or else when it is forgotten.
    """

    id: bytes
    topics: tuple[Topic, ...]
    last: int
    words: deque[Encoded] = attrs.field(factory=deque)
    size: int = 0
    parked: tuple[Asker, int] | None = None
    deadline: Deadline | None = None


class PubSub:
    def __init__(self, deadlines: Deadlines, pieces: SlicedAnswers) -> None:
        self._deadlines = deadlines
        self._pieces = pieces
        self._subscribers: dict[bytes, Subscriber] = {}
        self._by_topic: dict[Topic, dict[Subscriber, None]] = {}
        self._keeping: OrderedDict[Subscriber, None] = OrderedDict()  # those with words; who has asked last stands last
        self._size = 0  # of all that is kept
        self._lines: dict[Asker, deque[m.Tell]] = {}  # of each publisher, what is not published yet
        self._lines_size = 0

    def publish(self, asker: Asker, message: m.Tell) -> None:
        """Answered when all have it."""
        size = sum(map(_size, message.words))
        if self._lines and self._lines_size + size > limits.EARS_BYTES_MAX:
            raise Backpressure(
                "too many published messages are waiting to be delivered. Try again later", retry_after=1
            )
        self._lines_size += size
        if asker in self._lines:
            self._lines[asker].append(message)
        else:
            self._lines[asker] = deque([message])
            self._pieces.work(self._publish_line(asker))

    def poll(self, asker: Asker, message: m.Hear) -> None:
        topics = tuple((topic, key) for topic, key in message.topics)
        subscriber = self._subscribers.get(message.ear)
        if subscriber is not None:
            self._answer(subscriber)  # nobody waits for the former question any more
            if subscriber.topics != topics:
                self._forget(subscriber)
        if not topics:
            asker.send(m.HearReply(message.rid, message.after, []))
            return
        if message.ear not in self._subscribers:
            subscriber = self._open(
                Subscriber(message.ear, topics, message.after)
                if subscriber is None
                else attrs.evolve(subscriber, topics=topics)
            )
        assert subscriber is not None
        while subscriber.words and subscriber.last - len(subscriber.words) < message.after:
            self._drop_first(subscriber)
        if subscriber.words:
            self._keeping.move_to_end(subscriber)
        subscriber.parked = asker, message.rid
        if subscriber.words or not message.wait_ms:
            self._answer(subscriber)
        else:
            asker.on_close[subscriber] = lambda: self._rest(subscriber)
            self._until(subscriber, message.wait_ms, self._answer)

    def clear(self) -> None:
        """This node leads no more, or stops: they ask the next one."""
        for subscriber in list(self._subscribers.values()):
            self._answer(subscriber)
            self._forget(subscriber)

    def __len__(self) -> int:
        return len(self._subscribers)

    # ---- to all of them -------------------------------------------------------------------------

    def _publish_line(self, asker: Asker) -> Iterator[None]:
        line = self._lines[asker]
        while line:
            reached = yield from self._publish(line[0].words)
            asker.send(m.TellReply(line[0].rid, reached))
            self._lines_size -= sum(map(_size, line.popleft().words))
        del self._lines[asker]

    def _publish(self, words: Sequence[Word]) -> Generator[None, None, int]:
        """Returns how many listeners it reached, counted for each word."""
        places: dict[Topic, list[int]] = {}  # of the words, by what is listened to
        for place, (topic, key, _data) in enumerate(words):
            for one in (key, None):
                target: Any = (topic, one)
                if target in self._by_topic:
                    places.setdefault(target, []).append(place)
        encoded = [(_size(word), cbor.dumps(word)) for word in words]
        reached = moved = 0
        served: set[bytes] = set()
        for target in places:
            for id in [subscriber.id for subscriber in self._by_topic.get(target, ())]:
                subscriber = self._subscribers.get(id)
                if subscriber is not None and id not in served:
                    served.add(id)
                    found = dict.fromkeys(chain(*[places[topic] for topic in subscriber.topics if topic in places]))
                    moved += (
                        SUBSCRIBER_COST
                        + len(found) * WORD_COST
                        + self._give(subscriber, [encoded[at] for at in sorted(found)])
                    )
                    reached += len(found)
                if moved > PIECE_BYTES:
                    moved = 0
                    yield
        return reached

    # ---- one subscriber -----------------------------------------------------------------------------------

    def _open(self, subscriber: Subscriber) -> Subscriber:
        if len(self._subscribers) >= limits.EARS_MAX:
            raise Backpressure(
                f"this node has reached its limit of {limits.EARS_MAX:,} publish/subscribe subscribers. Try again "
                "later",
                retry_after=1,
            )
        self._subscribers[subscriber.id] = subscriber
        self._size += subscriber.size
        if subscriber.words:
            self._keeping[subscriber] = None
        for topic in subscriber.topics:
            self._by_topic.setdefault(topic, {})[subscriber] = None
        return subscriber

    def _forget(self, subscriber: Subscriber) -> None:
        if subscriber.deadline is not None:
            subscriber.deadline.cancel()
        del self._subscribers[subscriber.id]
        self._keeping.pop(subscriber, None)
        self._size -= subscriber.size
        for topic in subscriber.topics:
            del self._by_topic[topic][subscriber]
            if not self._by_topic[topic]:
                del self._by_topic[topic]

    def _give(self, subscriber: Subscriber, words: Sequence[Encoded]) -> int:
        """Returns how much was sent. Where all together have too much, who has not asked for longest loses first."""
        if not words:
            return 0
        size = sum([word[0] for word in words])
        subscriber.last += len(words)
        subscriber.words.extend(words)
        subscriber.size += size
        self._size += size
        self._keeping[subscriber] = None
        sent = self._answer(subscriber)
        while subscriber.size > limits.EAR_BYTES_MAX:
            self._drop_first(subscriber)
        while self._size > limits.EARS_BYTES_MAX:
            self._drop_first(next(iter(self._keeping)))
        return sent

    def _drop_first(self, subscriber: Subscriber) -> None:
        size, _data = subscriber.words.popleft()
        subscriber.size -= size
        self._size -= size
        if not subscriber.words:
            del self._keeping[subscriber]

    def _answer(self, subscriber: Subscriber) -> int:
        """With what is there, if somebody waits. Returns how much that is. It stays until it is confirmed: the answer
        may be lost."""
        if subscriber.parked is None:
            return 0
        asker, rid = subscriber.parked
        asker.on_close.pop(subscriber, None)
        self._rest(subscriber)
        words, size = _fitting(subscriber.words)
        asker.send_items(m.HearReply(rid, subscriber.last - len(subscriber.words) + len(words), []), words)
        return size

    def _rest(self, subscriber: Subscriber) -> None:
        """Nobody waits. It may ask again."""
        subscriber.parked = None
        self._until(subscriber, limits.EAR_KEEP_MS, self._forget)

    def _until(self, subscriber: Subscriber, wait_ms: int, call: Callable[[Subscriber], object]) -> None:
        if subscriber.deadline is not None:
            subscriber.deadline.cancel()

        def due() -> None:
            call(subscriber)

        subscriber.deadline = self._deadlines.after(wait_ms, due)


def _size(word: Word) -> int:
    data = word[2]
    assert isinstance(data, bytes)
    return limits.WORD_OVERHEAD_BYTES + len(data)


def _fitting(words: deque[Encoded]) -> tuple[list[bytes], int]:
    """The first ones, as many as one reply takes, and their size."""
    total = 0
    fitting: list[bytes] = []
    for size, data in words:
        if fitting and total + size > limits.EAR_REPLY_BYTES_MAX:
            break
        total += size
        fitting.append(data)
    return fitting, total
