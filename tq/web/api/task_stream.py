"""What a task hands out while it runs, for browsers and programs in other languages."""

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
    """The answer is a stream of them. first: the page with which the listening has begun."""

    id: str
    first_page: StreamPage

    async def read_pages(self, client: AsyncClient) -> AsyncGenerator[StreamPage]:
        """Until the task has ended. Raises TqError."""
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


async def stream_events(parts: PartStream, clients: ClientPool, key: str | None) -> AsyncIterator[bytes]:
    """key: of the caller."""
    yield KEEPALIVE  # so that the caller sees that it is connected
    said_s = anyio.current_time()
    try:
        async with clients.borrow(key, long_poll=True) as kept, aclosing(parts.read_pages(kept.client)) as pages:
            async for page in pages:
                said = b"".join(_encode_page(page))
                if said or anyio.current_time() - said_s >= KEEPALIVE_S:
                    yield said or KEEPALIVE
                    said_s = anyio.current_time()
    except TqError as error:
        yield encode_error_event(error)


def _encode_page(page: StreamPage) -> Iterator[bytes]:
    for part in page.parts:
        found = {**encode_user_data("data", part.data, part.content_type), "content_type": part.content_type}
        yield b"event: part\ndata: %s\n\n" % dumps(found)
    if page.end is not None:
        yield b"event: end\ndata: %s\n\n" % dumps({"state": page.end})
