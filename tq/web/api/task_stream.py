"""Streams a running task's partial results as server-sent events."""

from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing
from typing import Annotated, Final

import anyio
import attrs

from tq.auth.permissions import Permission
from tq.client.async_client import AsyncClient
from tq.client.operations.streams import OFFSET_MAX, StreamPage
from tq.errors import TqError
from tq.web.api.event_stream import KEEPALIVE, KEEPALIVE_S, encode_error_event
from tq.web.api.operations import endpoint
from tq.web.api.responses import dumps, encode_user_data
from tq.web.api.schemas import Integer, String
from tq.web.api.tasks import Id
from tq.web.client_pool import ClientPool
from tq.web.request_context import RequestContext

LAST_EVENT_ID: Final = String(1, 16, "[0-9]+", "the ID of an event of this stream")


@attrs.frozen
class PartStream:
    """An open subscription to a task's partial results, returned by an API operation for the server to stream.

    Reading ``first_page`` has started the subscription. ``is_resumed`` is whether the caller passed an offset.
    """

    id: str
    first_page: StreamPage
    is_resumed: bool = False

    async def read_pages(self, client: AsyncClient) -> AsyncGenerator[StreamPage]:
        """Yield pages of partial results until the task finishes. Raises TqError."""
        page = self.first_page
        yield page
        while page.end is None:
            page = await client.streamed(self.id, page)
            yield page


@endpoint("GET", "/tasks/{id}/stream", Permission.SUBMIT | Permission.READ, "tq stream {id}")
async def stream_parts(
    context: RequestContext, id: Id, after: Annotated[int | None, Integer(0, OFFSET_MAX)] = None
) -> PartStream:
    """Stream a task's partial results as server-sent events.

    Each partial result is a ``part`` event, and an ``end`` event follows the last one. To resume, pass the ID of
    the last event that you received as ``after``, or 0 for all retained partial results. A ``restart`` event supersedes
    the earlier parts of its step, and a ``gap`` event means that parts may have been lost.
    """
    return PartStream(id, first_page=await context.client.streamed(id, after), is_resumed=after is not None)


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
    for entry in page.entries:
        document: dict[str, object] = {} if entry.step_id is None else {"step_id": entry.step_id}
        if entry.kind == "part":
            document |= {**encode_user_data("data", entry.data, entry.content_type), "content_type": entry.content_type}
        id_line = b"" if entry.offset is None else b"id: %d\n" % entry.offset
        yield b"event: %s\n%sdata: %s\n\n" % (entry.kind.encode(), id_line, dumps(document))
    if page.end is not None:
        yield b"event: end\ndata: %s\n\n" % dumps({"state": page.end})
