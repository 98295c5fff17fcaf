"""Opening of any page without a server."""

from __future__ import annotations

from urllib.parse import unquote, urlsplit

import anyio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import compile_path

from tq import AsyncClient
from tq.system import Clock
from tq.web.client_pool import ResponseCache
from tq.web.request_context import RequestContext
from tq.web.ui.pages import ROUTES
from tq.web.ui.site import PageRequest, PageRoute, Site

PAGES = [route for route in ROUTES if route.method == "GET"]


async def open_page(site: Site, client: AsyncClient, clock: Clock, url: str) -> Response:
    path, query = unquote(urlsplit(url).path), urlsplit(url).query
    route = find_route(url)
    scope = {
        "type": "http",
        "server": ("localhost", 80),
        "method": "GET",
        "path": path,
        "path_params": compile_path(route.path)[0].fullmatch(path).groupdict(),
        "query_string": query.encode(),
        "headers": [],
    }

    async def get_client() -> AsyncClient:
        return client

    context = RequestContext(client, get_client, None, anyio.sleep_forever, ResponseCache(clock))
    return await route.handler(PageRequest(site, Request(scope), context, await client.who_am_i()))


def find_route(url: str) -> PageRoute | None:
    path = unquote(urlsplit(url).path)
    return next((route for route in PAGES if compile_path(route.path)[0].fullmatch(path)), None)
