"""Readers of an event feed receive each event once, or a ``gap`` event in place of lost events."""

from collections.abc import AsyncIterator
from typing import Any, cast

import trio

from tq.client.models import TaskEvent
from tq.errors import InternalError
from tq.web.api.event_stream import BUFFERED_EVENTS_MAX, GAP_EVENT, KEEPALIVE, Feed, FeedRegistry, encode_event


def add_events(feed: Feed, count: int, *, is_complete: bool = True) -> list[bytes]:
    """Add events to the feed, and return them as a reader receives them."""
    indexes = range(feed.total_count, feed.total_count + count)
    events = [TaskEvent(index, 0, "created", "id", 0.0, "mail", "send", 0) for index in indexes]
    for event in events:
        feed.add(event, is_complete=is_complete)
    return [encode_event(event) for event in events]


async def start_reader(feed: Feed) -> AsyncIterator[bytes]:
    feed.readers += 1
    reader = FeedRegistry(cast(Any, None), cast(Any, None))._read(feed, feed.total_count)
    assert await anext(reader) == KEEPALIVE
    return reader


async def read_remaining(feed: Feed, reader: AsyncIterator[bytes]) -> list[bytes]:
    """End the feed, and return what the reader receives before the final error event."""
    feed.error = InternalError("the test has ended")
    return [chunk async for chunk in reader][:-1]


def test_slow_reader_gets_a_gap_when_the_buffer_overruns_during_a_send() -> None:
    async def check() -> None:
        feed = Feed()
        reader = await start_reader(feed)
        first, *_lost = add_events(feed, 3)
        assert await anext(reader) == first
        buffered = add_events(feed, BUFFERED_EVENTS_MAX)
        assert await read_remaining(feed, reader) == [GAP_EVENT, *buffered]

    trio.run(check)


def test_gap_at_the_broker_is_reported_where_it_occurred() -> None:
    async def check() -> None:
        feed = Feed()
        reader = await start_reader(feed)
        (before,) = add_events(feed, 1)
        assert await anext(reader) == before
        after = add_events(feed, 2, is_complete=False)
        late_reader = await start_reader(feed)
        assert await read_remaining(feed, reader) == [GAP_EVENT, *after]
        assert await read_remaining(feed, late_reader) == []

    trio.run(check)
