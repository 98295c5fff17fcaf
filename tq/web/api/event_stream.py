"""Events for browsers and scripts: equal subscriptions are one at the broker, and each reader goes on where it was.

A feed keeps the last events of one subscription. Who comes back with ``Last-Event-ID`` reads on from there.
Where that is not kept any more it gets a subscription of its own, which the broker answers as far as it can.
What is missing is said, as an event ``gap``.
"""

from __future__ import annotations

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
"""Key of the caller, and what it wants from now on."""


class Feed:
    """One subscription, and those who read it."""

    def __init__(self) -> None:
        self.buffer: deque[TaskEvent] = deque(maxlen=BUFFERED_EVENTS_MAX)
        self.total_count = 0  # of all that came
        self.changed = anyio.Event()
        self.error: TqError | None = None
        self.has_gap = False
        self.readers = 0
        self.scope = anyio.CancelScope()

    async def run(
        self, clients: ClientPool, name: FeedKey, after: Position | None, *, task_status: anyio.abc.TaskStatus[None]
    ) -> None:
        key, wanted = name
        is_started = False
        try:
            with self.scope:
                async with (
                    clients.borrow(key, long_poll=True) as kept,
                    kept.client.events(wanted.id, after=after, **wanted.filters) as events,
                ):
                    is_started = True
                    task_status.started()
                    async for event in events:
                        self.has_gap |= not events.complete
                        self.buffer.append(event)
                        self.total_count += 1
                        self._notify_readers()
        except TqError as error:
            self.error = error
        if not is_started:
            task_status.started()
        self._notify_readers()

    def _notify_readers(self) -> None:
        self.changed.set()
        self.changed = anyio.Event()

    def can_resume_after(self, after: Position) -> bool:
        """Whether all that came behind it is kept."""
        return bool(self.buffer) and self.buffer[0].position <= after <= self.buffer[-1].position


class FeedRegistry:
    def __init__(self, clients: ClientPool, tasks: anyio.abc.TaskGroup) -> None:
        self._clients = clients
        self._tasks = tasks
        self._shared: dict[FeedKey, Feed] = {}

    async def open(self, name: FeedKey, after: Position | None) -> AsyncIterator[bytes]:
        """Subscribed when this returns. Raises TqError: it is refused."""
        feed = self._shared.get(name)
        if feed is None or feed.error is not None or (after is not None and not feed.can_resume_after(after)):
            feed = Feed()
            if after is None:
                self._shared[name] = feed
            await self._tasks.start(self._run, feed, name, after)
            if feed.error is not None:
                raise feed.error
            at = 0
        else:
            at = feed.total_count - sum(1 for event in feed.buffer if after is not None and event.position > after)
        feed.readers += 1
        return self._read(feed, at)

    async def _run(
        self, feed: Feed, name: FeedKey, after: Position | None, *, task_status: anyio.abc.TaskStatus[None]
    ) -> None:
        await feed.run(self._clients, name, after, task_status=task_status)
        if self._shared.get(name) is feed:
            del self._shared[name]

    async def _read(self, feed: Feed, at: int) -> AsyncIterator[bytes]:
        try:
            yield KEEPALIVE  # so that the caller sees that it is connected
            if feed.has_gap:
                yield GAP_EVENT
            while True:
                came = feed.changed
                if at < feed.total_count - len(feed.buffer):
                    at = feed.total_count - len(feed.buffer)
                    yield GAP_EVENT
                while at < feed.total_count:
                    yield encode_event(feed.buffer[max(0, at - feed.total_count + len(feed.buffer))])
                    at += 1
                if feed.error is not None:
                    yield encode_error_event(feed.error)
                    return
                with anyio.move_on_after(KEEPALIVE_S) as quiet:
                    await came.wait()
                if quiet.cancelled_caught:
                    yield KEEPALIVE
        finally:
            feed.readers -= 1
            if not feed.readers:
                feed.scope.cancel()


def encode_event(event: TaskEvent) -> bytes:
    """As server-sent events have it; ``id`` comes back as ``Last-Event-ID``."""
    return b"id: %d.%d\nevent: %s\ndata: %s\n\n" % (
        event.index, event.ordinal, event.kind.encode(), dumps(to_json_value(event)),
    )  # fmt: skip


def encode_error_event(error: TqError) -> bytes:
    """The last event of a stream that cannot go on."""
    return b"event: error\ndata: %s\n\n" % dumps(build_problem(error)[1])
