"""A visitor of the web UI on a memory broker."""

import html
from urllib.parse import unquote

import anyio
import pytest

from tests.unit.web.ui.page_requests import open_page
from tests.unit.web.ui.task_page import RENDERER
from tq.testing import memory_broker
from tq.web.ui.pages import ROUTES
from tq.web.ui.site import FLASH_COOKIE, Site


class Visitor:
    """Follows redirects. ``url`` is the latest address, and ``flash`` the latest message, with ``!`` for an error."""

    def __init__(self, broker):
        self.broker, self.client = broker, broker.client
        self.site = Site(ROUTES, RENDERER, broker._runtime.clock)
        self.url = self.flash = ""

    def open(self, url, form=None):
        self.url = url
        response = anyio.run(open_page, self.site, self.broker.async_client, self.broker._runtime.clock, url, form)
        if form is not None:
            self.flash = unquote(
                response.headers.get("set-cookie", "").partition(";")[0].removeprefix(f"{FLASH_COOKIE}=")
            )
        if "location" in response.headers:
            return self.open(response.headers["location"])
        return html.unescape(bytes(response.body).decode().partition("<main")[2])


@pytest.fixture
def visitor():
    with memory_broker() as broker:
        yield Visitor(broker)
