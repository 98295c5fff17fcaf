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
from tq.web.api.responses import answer, dumps, problem
from tq.web.api.tasks import Events
from tq.web.client_pool import Clients

KEPT_MAX: Final = 2_000
QUIET_S: Final = 15.0
GAP: Final = b"event: gap\ndata: {}\n\n"
QUIET: Final = b": quiet\n\n"
Position = tuple[int, int]
Name = tuple[str | None, Events]
"""Key of the caller, and what it wants from now on."""


class Feed:
    """One subscription, and those who read it."""

    def __init__(self) -> None:
        self.rows: deque[TaskEvent] = deque(maxlen=KEPT_MAX)
        self.count = 0  # of all that came
        self.came = anyio.Event()
        self.end: TqError | None = None
        self.has_gap = False
        self.readers = 0
        self.scope = anyio.CancelScope()

    async def run(
        self, clients: Clients, name: Name, after: Position | None, *, task_status: anyio.abc.TaskStatus[None]
    ) -> None:
        key, wanted = name
        is_started = False
        try:
            with self.scope:
                async with (
                    clients.of(key, waits=True) as kept,
                    kept.client.events(wanted.id, after=after, **wanted.only) as events,
                ):
                    is_started = True
                    task_status.started()
                    async for event in events:
                        self.has_gap |= not events.complete
                        self.rows.append(event)
                        self.count += 1
                        self._stir()
        except TqError as error:
            self.end = error
        if not is_started:
            task_status.started()
        self._stir()

    def _stir(self) -> None:
        self.came.set()
        self.came = anyio.Event()

    def has(self, after: Position) -> bool:
        """Whether all that came behind it is kept."""
        return bool(self.rows) and self.rows[0].position <= after <= self.rows[-1].position


class Feeds:
    def __init__(self, clients: Clients, tasks: anyio.abc.TaskGroup) -> None:
        self._clients = clients
        self._tasks = tasks
        self._shared: dict[Name, Feed] = {}

    async def open(self, name: Name, after: Position | None) -> AsyncIterator[bytes]:
        """Subscribed when this returns. Raises TqError: it is refused."""
        feed = self._shared.get(name)
        if feed is None or feed.end is not None or (after is not None and not feed.has(after)):
            feed = Feed()
            if after is None:
                self._shared[name] = feed
            await self._tasks.start(self._run, feed, name, after)
            if feed.end is not None:
                raise feed.end
            at = 0
        else:
            at = feed.count - sum(1 for event in feed.rows if after is not None and event.position > after)
        feed.readers += 1
        return self._read(feed, at)

    async def _run(
        self, feed: Feed, name: Name, after: Position | None, *, task_status: anyio.abc.TaskStatus[None]
    ) -> None:
        await feed.run(self._clients, name, after, task_status=task_status)
        if self._shared.get(name) is feed:
            del self._shared[name]

    async def _read(self, feed: Feed, at: int) -> AsyncIterator[bytes]:
        try:
            yield QUIET  # so that the caller sees that it is connected
            if feed.has_gap:
                yield GAP
            while True:
                came = feed.came
                if at < feed.count - len(feed.rows):
                    at = feed.count - len(feed.rows)
                    yield GAP
                while at < feed.count:
                    yield written(feed.rows[max(0, at - feed.count + len(feed.rows))])
                    at += 1
                if feed.end is not None:
                    yield failure(feed.end)
                    return
                with anyio.move_on_after(QUIET_S) as quiet:
                    await came.wait()
                if quiet.cancelled_caught:
                    yield QUIET
        finally:
            feed.readers -= 1
            if not feed.readers:
                feed.scope.cancel()


def written(event: TaskEvent) -> bytes:
    """As server-sent events have it; ``id`` comes back as ``Last-Event-ID``."""
    return b"id: %d.%d\nevent: %s\ndata: %s\n\n" % (
        event.index, event.ordinal, event.kind.encode(), dumps(answer(event)),
    )  # fmt: skip


def failure(error: TqError) -> bytes:
    """The last event of a stream that cannot go on."""
    return b"event: error\ndata: %s\n\n" % dumps(problem(error)[1])
