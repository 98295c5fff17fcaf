"""Streams a running task's partial results as server-sent events."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing

import anyio
import attrs

from tq.client.async_client import AsyncClient
from tq.client.operations.streams import StreamPage
from tq.errors import TqError
from tq.web.api.event_stream import KEEPALIVE, KEEPALIVE_S, encode_error_event
from tq.web.api.responses import dumps, encode_user_data
from tq.web.api.tasks import Id
from tq.web.client_pool import ClientPool
from tq.web.request_context import RequestContext


@attrs.frozen
class PartStream:
    """A result that stands for a stream of partial results. Reading ``first_page`` has subscribed to it."""

    id: str
    first_page: StreamPage

    async def read_pages(self, client: AsyncClient) -> AsyncGenerator[StreamPage]:
        """Yield pages of partial results until the task finishes. Raises TqError."""
        page = self.first_page
        yield page
        while page.end is None:
            page = await client.streamed(self.id, page)
            yield page


async def stream_parts(context: RequestContext, id: Id) -> PartStream:
    """Stream a task's partial results as server-sent events.

    Each partial result is a ``part`` event, and an ``end`` event follows the last one. Partial results are not stored,
    so earlier ones are not sent and some may be lost.
    """
    return PartStream(id, await context.client.streamed(id))


async def stream_events(stream: PartStream, clients: ClientPool, key: str | None) -> AsyncIterator[bytes]:
    """Yield the stream as server-sent events with keepalives, reading it with the caller's API key."""
    yield KEEPALIVE  # Send something immediately, so that the caller knows that it is connected.
    last_sent_s = anyio.current_time()
    try:
        async with clients.borrow(key, long_poll=True) as pooled, aclosing(stream.read_pages(pooled.client)) as pages:
            async for page in pages:
                encoded = b"".join(_encode_page(page))
                if encoded or anyio.current_time() - last_sent_s >= KEEPALIVE_S:
                    yield encoded or KEEPALIVE
                    last_sent_s = anyio.current_time()
    except TqError as error:
        yield encode_error_event(error)


def _encode_page(page: StreamPage) -> Iterator[bytes]:
    for part in page.parts:
        document = {**encode_user_data("data", part.data, part.content_type), "content_type": part.content_type}
        yield b"event: part\ndata: %s\n\n" % dumps(document)
    if page.end is not None:
        yield b"event: end\ndata: %s\n\n" % dumps({"state": page.end})
