"""Streams task events as server-sent events. Readers with equal filters share one subscription at the broker.

A feed buffers the latest events of one subscription. A reader that reconnects with ``Last-Event-ID`` continues from
that buffer. If the buffer no longer reaches back that far, the reader gets its own subscription, for which the broker
replays as much as it can. A ``gap`` event reports that events were lost.
"""

from collections import deque
from collections.abc import AsyncIterator
from typing import Final

import anyio
import anyio.abc

from tq.client.models import TaskEvent
from tq.errors import TqError
from tq.web.api.responses import build_problem, dumps, to_json_value
from tq.web.api.tasks import EventSubscription
from tq.web.client_pool import ClientPool

BUFFERED_EVENTS_MAX: Final = 2_000
KEEPALIVE_S: Final = 15.0
GAP_EVENT: Final = b"event: gap\ndata: {}\n\n"
KEEPALIVE: Final = b": quiet\n\n"
Position = tuple[int, int]
FeedKey = tuple[str | None, EventSubscription]
"""The caller's API key and the subscription's filters."""


class Feed:
    """One event subscription at the broker, with a buffer of recent events for the HTTP clients that read it."""

    def __init__(self) -> None:
        self.buffer: deque[TaskEvent] = deque(maxlen=BUFFERED_EVENTS_MAX)
        self.total_count = 0  # All events received, including those no longer in the buffer.
        self.changed = anyio.Event()  # Set, and then replaced, when an event arrives or the subscription ends.
        self.error: TqError | None = None  # Why the subscription failed.
        # The index of the first event that arrived after the broker reported lost events, if it has.
        self.gap_index: int | None = None
        self.readers = 0  # The number of HTTP responses that are streaming from this feed.
        self.scope = anyio.CancelScope()  # Cancelling it ends the subscription.

    async def run(
        self, clients: ClientPool, feed_key: FeedKey, after: Position | None, *, task_status: anyio.abc.TaskStatus[None]
    ) -> None:
        """Subscribe, and buffer events until the feed is cancelled or fails. A failure is stored in ``error``."""
        api_key, subscription = feed_key
        is_started = False
        try:
            with self.scope:
                async with (
                    clients.borrow(api_key, long_poll=True) as pooled,
                    pooled.client.events(subscription.id, after=after, **subscription.filters) as events,
                ):
                    is_started = True
                    task_status.started()
                    async for event in events:
                        # ``events.complete`` becomes False once the broker reports that the subscription has missed
                        # events.
                        self.add(event, is_complete=events.complete)
        except TqError as error:
            self.error = error
        # Let the caller continue even if subscribing failed. It then finds the failure in ``error``.
        if not is_started:
            task_status.started()
        self._notify_readers()

    def add(self, event: TaskEvent, *, is_complete: bool) -> None:
        """Buffer an event and wake the readers. ``is_complete`` is false once the subscription has missed events."""
        if not is_complete and self.gap_index is None:
            self.gap_index = self.total_count
        self.buffer.append(event)
        self.total_count += 1
        self._notify_readers()

    def _notify_readers(self) -> None:
        """Wake all waiting readers. An anyio event cannot be reset, so it is replaced for the next wait."""
        self.changed.set()
        self.changed = anyio.Event()

    def can_resume_after(self, after: Position) -> bool:
        """Return whether the buffer holds every event after this position."""
        return bool(self.buffer) and self.buffer[0].position <= after <= self.buffer[-1].position


class FeedRegistry:
    """The broker event subscriptions (feeds) that HTTP clients with the same API key and filters share."""

    def __init__(self, clients: ClientPool, tasks: anyio.abc.TaskGroup) -> None:
        self._clients = clients
        self._tasks = tasks
        self._shared: dict[FeedKey, Feed] = {}

    async def open(self, feed_key: FeedKey, after: Position | None) -> AsyncIterator[bytes]:
        """Subscribe to cluster events, and return them encoded as server-sent events.

        The stream starts after the position ``after``, or with the next new event if ``after`` is None. A new feed is
        shared with later callers only in the latter case. Raises TqError if the broker rejects the subscription.
        """
        feed = self._shared.get(feed_key)
        if feed is None or feed.error is not None or (after is not None and not feed.can_resume_after(after)):
            feed = Feed()
            if after is None:
                self._shared[feed_key] = feed
            await self._tasks.start(self._run, feed, feed_key, after)
            if feed.error is not None:
                raise feed.error
            next_index = 0
        else:
            # Start at the end of the feed, less the buffered events that the reconnecting caller has missed.
            missed_count = 0 if after is None else sum(1 for event in feed.buffer if event.position > after)
            next_index = feed.total_count - missed_count
        feed.readers += 1
        return self._read(feed, next_index)

    async def _run(
        self, feed: Feed, feed_key: FeedKey, after: Position | None, *, task_status: anyio.abc.TaskStatus[None]
    ) -> None:
        await feed.run(self._clients, feed_key, after, task_status=task_status)
        if self._shared.get(feed_key) is feed:
            del self._shared[feed_key]

    async def _read(self, feed: Feed, next_index: int) -> AsyncIterator[bytes]:
        """Yield a feed's events as server-sent events, with keepalives. The last reader to leave cancels the feed.

        ``next_index`` counts all events that the feed has ever received, but only the latest are buffered. A reader
        that falls behind the buffer gets a ``gap`` event and continues with the oldest buffered event.
        """
        try:
            yield KEEPALIVE  # Send something immediately, so that the caller knows that it is connected.
            while True:
                # The feed can advance during every yield, so each iteration checks the buffer's position again.
                oldest_index = feed.total_count - len(feed.buffer)
                if next_index < feed.total_count:
                    # ``gap_index`` is the first event after the broker itself reported lost events.
                    has_lost_events = next_index < oldest_index or next_index == feed.gap_index
                    next_index = max(next_index, oldest_index)
                    event = feed.buffer[next_index - oldest_index]
                    if has_lost_events:
                        yield GAP_EVENT
                    yield encode_event(event)
                    next_index += 1
                elif feed.error is not None:
                    yield encode_error_event(feed.error)
                    return
                else:
                    with anyio.move_on_after(KEEPALIVE_S) as timeout:
                        await feed.changed.wait()
                    if timeout.cancelled_caught:
                        yield KEEPALIVE
        finally:
            feed.readers -= 1
            if not feed.readers:
                feed.scope.cancel()


def encode_event(event: TaskEvent) -> bytes:
    """Encode a server-sent event. A client returns its ``id`` as ``Last-Event-ID`` when it reconnects."""
    return b"id: %d.%d\nevent: %s\ndata: %s\n\n" % (
        event.index,
        event.ordinal,
        event.kind.encode(),
        dumps(to_json_value(event)),
    )


def encode_error_event(error: TqError) -> bytes:
    """Encode the ``error`` event that ends a failed stream."""
    return b"event: error\ndata: %s\n\n" % dumps(build_problem(error)[1])
