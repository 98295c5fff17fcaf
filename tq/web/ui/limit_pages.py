"""The pages of named limits."""

from functools import partial
from typing import Final

from starlette.responses import Response

from tq.client.async_client import AsyncClient
from tq.client.operations.named_limits import LimitKeyInfo
from tq.errors import NotFound
from tq.web.overview import gather
from tq.web.ui.parameters import get_path_name, paginate
from tq.web.ui.site import PageRequest

LIMITS_WITH_KEYS_MAX: Final = 10
"""For how many limits the list shows the most blocked keys. Each one takes a request."""


async def show_limits(page: PageRequest) -> Response:
    """Render one page of the named limits, with the most blocked keys of those that have the most waiting tasks."""
    client = page.context.client
    limits, pagination = paginate(page.request, await client.limits())
    busiest = sorted([limit for limit in limits if limit.waiting], key=lambda limit: -limit.waiting)
    names = [limit.name for limit in busiest[:LIMITS_WITH_KEYS_MAX]]
    blocked_keys = await gather(*[partial(_fetch_blocked_keys, client, name) for name in names])
    return page.render(
        "limits.html", limits=limits, blocked_keys=dict(zip(names, blocked_keys, strict=True)), pagination=pagination
    )


async def show_limit(page: PageRequest) -> Response:
    """Render a limit's page, with its most blocked keys, or with the key in the ``key`` parameter."""
    key = page.request.query_params.get("key", "").strip() or None
    (limit,) = await page.context.client.limits(get_path_name(page.request), key=key)
    return page.render("limit.html", limit=limit, key=key)


async def _fetch_blocked_keys(client: AsyncClient, name: str) -> list[LimitKeyInfo]:
    try:
        (limit,) = await client.limits(name)
    except NotFound:  # The limit was deleted after it was listed.
        return []
    return [key for key in limit.keys if key.waiting]
