"""Opening of any page without a server."""

from types import SimpleNamespace
from urllib.parse import unquote, urlencode, urlsplit

import anyio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import compile_path

from tq import AsyncClient
from tq.system import Clock
from tq.util.receive_budget import ReceiveBudget
from tq.web.client_pool import ResponseCache
from tq.web.request_context import RequestContext
from tq.web.ui.pages import ROUTES
from tq.web.ui.site import PageRequest, PageRoute, Site

PAGES = [route for route in ROUTES if route.method == "GET"]


async def open_page(site: Site, client: AsyncClient, clock: Clock, url: str, form: dict | None = None) -> Response:
    path, query = unquote(urlsplit(url).path), urlsplit(url).query
    route = find_route(url, "GET" if form is None else "POST")
    scope = {
        "type": "http",
        "server": ("localhost", 80),
        "method": route.method,
        "path": path,
        "path_params": compile_path(route.path)[0].fullmatch(path).groupdict(),
        "query_string": query.encode(),
        "headers": [],
        "app": SimpleNamespace(state=SimpleNamespace(uploads=ReceiveBudget(anyio.Event, anyio.current_time))),
    }

    async def receive() -> dict:
        return {"type": "http.request", "body": urlencode(form or {}, doseq=True).encode()}

    async def get_client() -> AsyncClient:
        return client

    context = RequestContext(client, get_client, None, anyio.sleep_forever, ResponseCache(clock))
    return await PageRequest(site, Request(scope, receive), context, await client.who_am_i()).serve(route.handler, {})


def find_route(url: str, method: str = "GET") -> PageRoute | None:
    path = unquote(urlsplit(url).path)
    routes = [route for route in ROUTES if route.method == method]
    return next((route for route in routes if compile_path(route.path)[0].fullmatch(path)), None)
