"""What a task hands out while it runs, for browsers and programs in other languages."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing

import anyio
import attrs

from tq.client.async_client import AsyncClient
from tq.client.operations.streams import StreamPage
from tq.errors import TqError
from tq.web.api.event_stream import QUIET, QUIET_S, failure
from tq.web.api.responses import carried, dumps
from tq.web.api.tasks import Id
from tq.web.client_pool import Clients
from tq.web.request_context import RequestContext


@attrs.frozen
class Parts:
    """The answer is a stream of them. first: the page with which the listening has begun."""

    id: str
    first: StreamPage

    async def pages(self, client: AsyncClient) -> AsyncGenerator[StreamPage]:
        """Until the task has ended. Raises TqError."""
        page = self.first
        yield page
        while page.end is None:
            page = await client.streamed(self.id, page)
            yield page


async def stream_parts(context: RequestContext, id: Id) -> Parts:
    """Stream a task's partial results as server-sent events.

    Each partial result is a ``part`` event, and an ``end`` event follows the last one. Partial results are not stored,
    so earlier ones are not sent and some may be lost.
    """
    return Parts(id, await context.client.streamed(id))


async def events(parts: Parts, clients: Clients, key: str | None) -> AsyncIterator[bytes]:
    """key: of the caller."""
    yield QUIET  # so that the caller sees that it is connected
    said_s = anyio.current_time()
    try:
        async with clients.of(key, waits=True) as kept, aclosing(parts.pages(kept.client)) as pages:
            async for page in pages:
                said = b"".join(_written(page))
                if said or anyio.current_time() - said_s >= QUIET_S:
                    yield said or QUIET
                    said_s = anyio.current_time()
    except TqError as error:
        yield failure(error)


def _written(page: StreamPage) -> Iterator[bytes]:
    for part in page.parts:
        found = {**carried("data", part.data, part.content_type), "content_type": part.content_type}
        yield b"event: part\ndata: %s\n\n" % dumps(found)
    if page.end is not None:
        yield b"event: end\ndata: %s\n\n" % dumps({"state": page.end})
