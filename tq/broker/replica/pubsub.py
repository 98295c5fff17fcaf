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
from tq.broker.core.chunked_replies import ChunkedReplies
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.requester import Requester
from tq.errors import Backpressure
from tq.model import cbor
from tq.protocol import messages as m

CHUNK_BYTES: Final = limits.MIB
"""That are moved, or what takes as long, before others have their turn."""
SUBSCRIBER_COST: Final = 8 * limits.KIB
MESSAGE_COST: Final = 64

PubSubMessage = list[object]
"""[topic, key, data]"""
EncodedMessage = tuple[int, bytes]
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
    last_sequence: int
    messages: deque[EncodedMessage] = attrs.field(factory=deque)
    size: int = 0
    pending_poll: tuple[Requester, int] | None = None
    deadline: Deadline | None = None


class PubSub:
    def __init__(self, deadlines: Deadlines, pieces: ChunkedReplies) -> None:
        self._deadlines = deadlines
        self._chunked_replies = pieces
        self._subscribers: dict[bytes, Subscriber] = {}
        self._by_topic: dict[Topic, dict[Subscriber, None]] = {}
        self._with_backlog: OrderedDict[Subscriber, None] = (
            OrderedDict()
        )  # those with words; who has asked last stands last
        self._size = 0  # of all that is kept
        self._publish_queues: dict[Requester, deque[m.Tell]] = {}  # of each publisher, what is not published yet
        self._queued_bytes = 0

    def publish(self, asker: Requester, message: m.Tell) -> None:
        """Answered when all have it."""
        size = sum(map(_message_size, message.words))
        if self._publish_queues and self._queued_bytes + size > limits.PUBSUB_TOTAL_BYTES_MAX:
            raise Backpressure(
                "too many published messages are waiting to be delivered. Try again later", retry_after=1
            )
        self._queued_bytes += size
        if asker in self._publish_queues:
            self._publish_queues[asker].append(message)
        else:
            self._publish_queues[asker] = deque([message])
            self._chunked_replies.run_job(self._drain_publish_queue(asker))

    def poll(self, asker: Requester, message: m.Hear) -> None:
        topics = tuple((topic, key) for topic, key in message.topics)
        subscriber = self._subscribers.get(message.ear)
        if subscriber is not None:
            self._reply(subscriber)  # nobody waits for the former question any more
            if subscriber.topics != topics:
                self._remove_subscriber(subscriber)
        if not topics:
            asker.send(m.HearReply(message.rid, message.after, []))
            return
        if message.ear not in self._subscribers:
            subscriber = self._add_subscriber(
                Subscriber(message.ear, topics, message.after)
                if subscriber is None
                else attrs.evolve(subscriber, topics=topics)
            )
        assert subscriber is not None
        while subscriber.messages and subscriber.last_sequence - len(subscriber.messages) < message.after:
            self._drop_oldest(subscriber)
        if subscriber.messages:
            self._with_backlog.move_to_end(subscriber)
        subscriber.pending_poll = asker, message.rid
        if subscriber.messages or not message.wait_ms:
            self._reply(subscriber)
        else:
            asker.on_close[subscriber] = lambda: self._await_next_poll(subscriber)
            self._set_deadline(subscriber, message.wait_ms, self._reply)

    def clear(self) -> None:
        """This node leads no more, or stops: they ask the next one."""
        for subscriber in list(self._subscribers.values()):
            self._reply(subscriber)
            self._remove_subscriber(subscriber)

    def __len__(self) -> int:
        return len(self._subscribers)

    # ---- to all of them -------------------------------------------------------------------------

    def _drain_publish_queue(self, asker: Requester) -> Iterator[None]:
        line = self._publish_queues[asker]
        while line:
            reached = yield from self._publish(line[0].words)
            asker.send(m.TellReply(line[0].rid, reached))
            self._queued_bytes -= sum(map(_message_size, line.popleft().words))
        del self._publish_queues[asker]

    def _publish(self, words: Sequence[PubSubMessage]) -> Generator[None, None, int]:
        """Returns how many listeners it reached, counted for each word."""
        places: dict[Topic, list[int]] = {}  # of the words, by what is listened to
        for place, (topic, key, _data) in enumerate(words):
            for one in (key, None):
                target: Any = (topic, one)
                if target in self._by_topic:
                    places.setdefault(target, []).append(place)
        encoded = [(_message_size(word), cbor.dumps(word)) for word in words]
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
                        + len(found) * MESSAGE_COST
                        + self._deliver(subscriber, [encoded[at] for at in sorted(found)])
                    )
                    reached += len(found)
                if moved > CHUNK_BYTES:
                    moved = 0
                    yield
        return reached

    # ---- one subscriber -----------------------------------------------------------------------------------

    def _add_subscriber(self, subscriber: Subscriber) -> Subscriber:
        if len(self._subscribers) >= limits.PUBSUB_SUBSCRIBERS_MAX:
            raise Backpressure(
                f"this node has reached its limit of {limits.PUBSUB_SUBSCRIBERS_MAX:,} publish/subscribe subscribers. Try again "
                "later",
                retry_after=1,
            )
        self._subscribers[subscriber.id] = subscriber
        self._size += subscriber.size
        if subscriber.messages:
            self._with_backlog[subscriber] = None
        for topic in subscriber.topics:
            self._by_topic.setdefault(topic, {})[subscriber] = None
        return subscriber

    def _remove_subscriber(self, subscriber: Subscriber) -> None:
        if subscriber.deadline is not None:
            subscriber.deadline.cancel()
        del self._subscribers[subscriber.id]
        self._with_backlog.pop(subscriber, None)
        self._size -= subscriber.size
        for topic in subscriber.topics:
            del self._by_topic[topic][subscriber]
            if not self._by_topic[topic]:
                del self._by_topic[topic]

    def _deliver(self, subscriber: Subscriber, words: Sequence[EncodedMessage]) -> int:
        """Returns how much was sent. Where all together have too much, who has not asked for longest loses first."""
        if not words:
            return 0
        size = sum([word[0] for word in words])
        subscriber.last_sequence += len(words)
        subscriber.messages.extend(words)
        subscriber.size += size
        self._size += size
        self._with_backlog[subscriber] = None
        sent = self._reply(subscriber)
        while subscriber.size > limits.PUBSUB_SUBSCRIBER_BYTES_MAX:
            self._drop_oldest(subscriber)
        while self._size > limits.PUBSUB_TOTAL_BYTES_MAX:
            self._drop_oldest(next(iter(self._with_backlog)))
        return sent

    def _drop_oldest(self, subscriber: Subscriber) -> None:
        size, _data = subscriber.messages.popleft()
        subscriber.size -= size
        self._size -= size
        if not subscriber.messages:
            del self._with_backlog[subscriber]

    def _reply(self, subscriber: Subscriber) -> int:
        """With what is there, if somebody waits. Returns how much that is. It stays until it is confirmed: the answer
        may be lost."""
        if subscriber.pending_poll is None:
            return 0
        asker, rid = subscriber.pending_poll
        asker.on_close.pop(subscriber, None)
        self._await_next_poll(subscriber)
        words, size = _take_reply_batch(subscriber.messages)
        asker.send_items(m.HearReply(rid, subscriber.last_sequence - len(subscriber.messages) + len(words), []), words)
        return size

    def _await_next_poll(self, subscriber: Subscriber) -> None:
        """Nobody waits. It may ask again."""
        subscriber.pending_poll = None
        self._set_deadline(subscriber, limits.PUBSUB_SUBSCRIBER_KEEP_MS, self._remove_subscriber)

    def _set_deadline(self, subscriber: Subscriber, wait_ms: int, call: Callable[[Subscriber], object]) -> None:
        if subscriber.deadline is not None:
            subscriber.deadline.cancel()

        def due() -> None:
            call(subscriber)

        subscriber.deadline = self._deadlines.call_later(wait_ms, due)


def _message_size(word: PubSubMessage) -> int:
    data = word[2]
    assert isinstance(data, bytes)
    return limits.PUBSUB_MESSAGE_OVERHEAD_BYTES + len(data)


def _take_reply_batch(words: deque[EncodedMessage]) -> tuple[list[bytes], int]:
    """The first ones, as many as one reply takes, and their size."""
    total = 0
    fitting: list[bytes] = []
    for size, data in words:
        if fitting and total + size > limits.PUBSUB_REPLY_BYTES_MAX:
            break
        total += size
        fitting.append(data)
    return fitting, total
