"""Publish/subscribe: transient messages that go to the current subscribers and are never stored on disk.

Programs that use tq as their broker, such as Celery, use these messages for remote control, replies and heartbeats.

Only the leader tracks subscribers. A subscriber repeatedly polls for new messages. Messages that arrive between two
polls are buffered, within size limits, until the subscriber times out. A leader change loses the messages that were not
fetched. Every poll contains the whole subscription, so the next poll registers the subscriber with the new leader.

Publishing runs in chunks, because a thousand messages may go to ten thousand subscribers. Each subscriber receives its
part of a request all at once, and one publisher's messages stay in order.

Rejected alternatives:

- Pushing messages over event subscriptions. Events come from the log, and each node produces them independently.
- Creating a task per message and subscriber. That would cost a disk sync for data that is worthless a moment later.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import chain
from typing import Any, Final

import attrs

from tq import limits
from tq.broker.core.chunked_replies import ChunkedReplies
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.errors import Backpressure
from tq.model import cbor
from tq.protocol import messages as m

CHUNK_BYTES: Final = limits.MIB
"""The work per chunk, in bytes sent or the equivalent time."""
SUBSCRIBER_COST: Final = 8 * limits.KIB
MESSAGE_COST: Final = 64

PubSubMessage = list[object]
"""A published message: ``[topic, key, data]``."""
EncodedMessage = tuple[int, bytes]
"""A message's accounted size and its CBOR, which all its subscribers share."""
Topic = tuple[str, str | None]
"""A topic and a key. The key None matches every key."""


@attrs.define(eq=False)
class Subscriber:
    """One subscriber and its buffered messages.

    Attributes:
        last_sequence: The sequence number of its newest message.
        messages: The messages up to that number that it has not acknowledged.
        pending_poll: The client and request ID of its waiting poll, if any.
        deadline: Ends the waiting poll, or removes the subscriber if it has none.
    """

    id: bytes
    topics: tuple[Topic, ...]
    last_sequence: int
    messages: deque[EncodedMessage] = attrs.field(factory=deque)
    size: int = 0
    pending_poll: tuple[Requester, int] | None = None
    deadline: Deadline | None = None

    @property
    def first_sequence(self) -> int:
        """The sequence number of the oldest buffered message, or of the next message if none is buffered."""
        return self.last_sequence - len(self.messages) + 1


class PubSub:
    """Handles publish and poll requests on the leader. Its length is the number of subscribers."""

    def __init__(self, deadlines: Deadlines, chunked_replies: ChunkedReplies) -> None:
        self._deadlines = deadlines
        self._chunked_replies = chunked_replies
        self._subscribers: dict[bytes, Subscriber] = {}
        self._by_topic: dict[Topic, dict[Subscriber, None]] = {}
        # The subscribers that have buffered messages. The one that polled most recently is last.
        self._with_backlog: OrderedDict[Subscriber, None] = OrderedDict()
        self._size = 0  # The total size of all buffered messages.
        self._publish_queues: dict[Requester, deque[m.Publish]] = {}  # Each publisher's unfinished requests.
        # The total size of the messages in those requests.
        self._queued_bytes = 0

    def publish(self, requester: Requester, message: m.Publish) -> None:
        """Queue a publish request. It gets its reply when all subscribers have been given the messages."""
        size = sum(map(_message_size, message.messages))
        # If nothing else is queued, even a request above the limit is accepted, because it could never succeed later.
        if self._publish_queues and self._queued_bytes + size > limits.PUBSUB_TOTAL_BYTES_MAX:
            raise Backpressure(
                "too many published messages are waiting to be delivered. Try again later", retry_after=1
            )
        self._queued_bytes += size
        if requester in self._publish_queues:
            self._publish_queues[requester].append(message)
        else:
            self._publish_queues[requester] = deque([message])
            self._chunked_replies.run_job(self._drain_publish_queue(requester))

    @handles(m.PollMessages)
    def poll(self, requester: Requester, message: m.PollMessages) -> None:
        """Handle a subscriber's poll: reply with its buffered messages, or wait up to ``wait_ms`` for new ones.

        Each poll lists all of the subscriber's topics, and so creates or
        updates the subscription. A poll without topics unsubscribes. ``message.after`` is the sequence number of the
        last message received, so the messages up to that number are dropped from the buffer.
        """
        topics = tuple((topic, key) for topic, key in message.topics)
        subscriber = self._subscribers.get(message.subscriber)
        if subscriber is not None:
            self._reply(subscriber)  # The new poll supersedes any waiting one.
            if subscriber.topics != topics:
                self._remove_subscriber(subscriber)
        if not topics:
            requester.send(m.PollMessagesReply(message.rid, message.after, []))
            return
        # Register a new subscriber, or register one again with its new topics and its buffered messages.
        if message.subscriber not in self._subscribers:
            subscriber = self._add_subscriber(
                Subscriber(message.subscriber, topics, message.after)
                if subscriber is None
                else attrs.evolve(subscriber, topics=topics)
            )
        assert subscriber is not None
        while subscriber.messages and subscriber.first_sequence <= message.after:
            self._drop_oldest(subscriber)
        if subscriber.messages:  # If memory runs short, the subscribers that polled most recently lose messages last.
            self._with_backlog.move_to_end(subscriber)
        subscriber.pending_poll = requester, message.rid
        if subscriber.messages or not message.wait_ms:
            self._reply(subscriber)
        else:
            # The poll waits for a message. If the connection closes first, the subscriber has a while to poll again.
            requester.on_close[subscriber] = lambda: self._await_next_poll(subscriber)
            self._set_deadline(subscriber, message.wait_ms, self._reply)

    def clear(self) -> None:
        """Respond to all polls and remove all subscribers, when this node stops or loses leadership."""
        for subscriber in list(self._subscribers.values()):
            self._reply(subscriber)
            self._remove_subscriber(subscriber)

    def __len__(self) -> int:
        return len(self._subscribers)

    # ---- publishing -----------------------------------------------------------------------------

    def _drain_publish_queue(self, requester: Requester) -> Iterator[None]:
        """Handle one client's queued publish requests in order, and reply to each with the number of deliveries.

        This generator yields regularly, so that other work can run.
        """
        queue = self._publish_queues[requester]
        while queue:
            delivery_count = yield from self._publish(queue[0].messages)
            requester.send(m.PublishReply(queue[0].rid, delivery_count))
            self._queued_bytes -= sum(map(_message_size, queue.popleft().messages))
        del self._publish_queues[requester]

    def _publish(self, items: Sequence[PubSubMessage]) -> Generator[None, None, int]:
        """Deliver ``[topic, key, data]`` messages to their subscribers, yielding regularly so that other work can run.

        A subscription matches a message's topic with either the same key or the key None. Each subscriber receives all
        its matching messages together, in their original order and without duplicates. Return the number of messages
        delivered, summed over all subscribers.
        """
        positions_by_topic: dict[Topic, list[int]] = {}
        for position, (topic, key, _data) in enumerate(items):
            for matching_key in (key, None):
                target: Any = (topic, matching_key)
                if target in self._by_topic:
                    positions_by_topic.setdefault(target, []).append(position)
        encoded = [(_message_size(item), cbor.dumps(item)) for item in items]
        # ``chunk_cost`` estimates the work since the last yield, expressed in bytes.
        deliveries = chunk_cost = 0
        # A subscriber may match several topics, but receives all of its messages the first time that it is met.
        served: set[bytes] = set()
        for target in positions_by_topic:
            for id in [subscriber.id for subscriber in self._by_topic.get(target, ())]:
                subscriber = self._subscribers.get(id)
                if subscriber is not None and id not in served:
                    served.add(id)
                    positions = dict.fromkeys(
                        chain(
                            *[positions_by_topic[topic] for topic in subscriber.topics if topic in positions_by_topic]
                        )
                    )
                    chunk_cost += (
                        SUBSCRIBER_COST
                        + len(positions) * MESSAGE_COST
                        + self._deliver(subscriber, [encoded[item_position] for item_position in sorted(positions)])
                    )
                    deliveries += len(positions)
                if chunk_cost > CHUNK_BYTES:
                    chunk_cost = 0
                    yield
        return deliveries

    # ---- subscribers --------------------------------------------------------------------------------------

    def _add_subscriber(self, subscriber: Subscriber) -> Subscriber:
        """Register a subscriber under its topics and return it. Raise Backpressure at the limit of subscribers."""
        if len(self._subscribers) >= limits.PUBSUB_SUBSCRIBERS_MAX:
            raise Backpressure(
                f"this node has reached its limit of {limits.PUBSUB_SUBSCRIBERS_MAX:,} publish/subscribe "
                "subscribers. Try again later",
                retry_after=1,
            )
        self._subscribers[subscriber.id] = subscriber
        # A subscriber that is registered again with new topics still has buffered messages, which count toward the
        # total.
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

    def _deliver(self, subscriber: Subscriber, items: Sequence[EncodedMessage]) -> int:
        """Buffer messages for a subscriber, reply to its waiting poll, and return the bytes sent.

        If all buffers together are too large, the subscriber that polled least recently loses its messages first.
        """
        if not items:
            return 0
        size = sum([item_size for item_size, _data in items])
        subscriber.last_sequence += len(items)
        subscriber.messages.extend(items)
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
        """Reply to a subscriber's waiting poll, if it has one, and return the bytes sent.

        The messages stay buffered until the next poll acknowledges them, because the reply may be lost.
        """
        if subscriber.pending_poll is None:
            return 0
        requester, rid = subscriber.pending_poll
        requester.on_close.pop(subscriber, None)
        self._await_next_poll(subscriber)
        items, size = _take_reply_batch(subscriber.messages)
        last_sent_sequence = subscriber.first_sequence + len(items) - 1
        requester.send_items(m.PollMessagesReply(rid, last_sent_sequence, []), items)
        return size

    def _await_next_poll(self, subscriber: Subscriber) -> None:
        subscriber.pending_poll = None
        self._set_deadline(subscriber, limits.PUBSUB_SUBSCRIBER_KEEP_MS, self._remove_subscriber)

    def _set_deadline(self, subscriber: Subscriber, wait_ms: int, callback: Callable[[Subscriber], object]) -> None:
        if subscriber.deadline is not None:
            subscriber.deadline.cancel()

        def due() -> None:
            callback(subscriber)

        subscriber.deadline = self._deadlines.call_later(wait_ms, due)


def _message_size(item: PubSubMessage) -> int:
    """Return the bytes that a message counts against the buffer limits: its data plus a fixed overhead."""
    _topic, _key, data = item
    assert isinstance(data, bytes)
    return limits.PUBSUB_MESSAGE_OVERHEAD_BYTES + len(data)


def _take_reply_batch(items: deque[EncodedMessage]) -> tuple[list[bytes], int]:
    """Return the oldest messages that fit into one reply, and their total size."""
    total = 0
    batch: list[bytes] = []
    for size, data in items:
        if batch and total + size > limits.PUBSUB_REPLY_BYTES_MAX:
            break
        total += size
        batch.append(data)
    return batch, total
