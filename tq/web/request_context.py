"""The context that every API operation receives as its first argument."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import attrs

from tq.client.async_client import AsyncClient
from tq.client.models import TaskInfo
from tq.errors import BrokerUnavailable
from tq.web.client_pool import ResponseCache


@attrs.frozen
class RequestContext:
    """The caller's broker clients and the properties of one request.

    Attributes:
        client: A client that is authenticated with the caller's own API key.
        get_long_poll_client: Returns a second client for requests that wait, so that they do not block other requests.
        idempotency_key: The value of the ``Idempotency-Key`` header.
        wait_for_disconnect: Returns when the caller has disconnected.
        cache: Recent responses for data that pages request repeatedly.
        address: The caller's IP address, or an empty string if it is unknown.
    """

    client: AsyncClient
    get_long_poll_client: Callable[[], Awaitable[AsyncClient]]
    idempotency_key: str | None
    wait_for_disconnect: Callable[[], Awaitable[None]]
    cache: ResponseCache
    address: str = ""

    async def wait_for_task(self, id: str, seconds: float) -> TaskInfo:
        """Return a task or group once it has finished, or raise ``WaitTimeout``."""
        if seconds:
            with suppress(BrokerUnavailable):  # A short wait can end before a new client has connected.
                return await (await self.get_long_poll_client()).wait(id, seconds)
        return await self.client.wait(id, 0)
