"""Who asks, and what stands around a request: what each operation gets as its first argument."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import attrs

from tq.client.async_client import AsyncClient
from tq.web.client_pool import ResponseCache


@attrs.frozen
class RequestContext:
    """
    Attributes:
        client: connected with the caller's own key.
        patient: another one, for what may take long: it must not stand in the way of the others.
        recent: for what is looked at again and again.
        idempotency_key: of the header.
        left: returns when the caller has gone away.
    """

    client: AsyncClient
    get_long_poll_client: Callable[[], Awaitable[AsyncClient]]
    idempotency_key: str | None
    wait_for_disconnect: Callable[[], Awaitable[None]]
    cache: ResponseCache
