"""No page fails for any stored state.

The state machine's command generator and awkward user data fill a memory broker. The test then opens every page, and
follows the links that it finds. ``TQ_LONG=1`` runs many more seeds.
"""

import html
import os
import random
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime

import anyio
import pytest

from tests.simulation.statemachine.cleanup_generator import CleanupGenerator
from tests.simulation.statemachine.generator import START_MS, CommandGenerator
from tests.unit.client.celery_payloads import payload as celery_payload
from tests.unit.web.ui.page_requests import PAGES, find_route, open_page
from tests.unit.web.ui.task_page import RENDERER
from tq import Client, InvalidRequest, NotFound, limits
from tq.statemachine.apply import StateMachine
from tq.statemachine.commands import Command
from tq.store.txn import ReadTxn
from tq.testing import memory_broker
from tq.testing.in_memory import MemoryBroker
from tq.web.ui.pages import ROUTES
from tq.web.ui.site import Site

SEEDS = range(200 if os.environ.get("TQ_LONG") else 2)
ROUNDS, ENTRIES = 2, 25
PAGES_PER_ROUTE = 20
LINK = re.compile(r'href="(/[^"#]*)')
MARKUP = "<script>alert(1)</script>"
NAMES = ("plain", "a/b", "a b?c#d&e=%2F", "{x}", "~", "..", "é‮名", MARKUP, "n" * 128)
PAYLOADS = (b"", b"null", b"[1]", b"\xff\x00", b'{"question": 1}', b'"\\ud800"', b"[" * 5_000, MARKUP.encode())
CONTENT_TYPES = ("application/json", "text/plain", "application/octet-stream")
HEADERS = ("tq-answer", "tq-again", "tq-cron", "tq-hook", "tq-key", "tq-run", "tq-scheduled-at", "other")
HEADER_VALUES = ("1", "[]", '{"type": []}', '{"type": "object", "properties": 1}', '{"enum": [1, null]}', MARKUP)


class Leader:
    """Proposes a generator's commands to a memory broker."""

    def __init__(self, broker: MemoryBroker) -> None:
        self._broker = broker
        self._node = broker._runtime.broker(broker._runtime.leader())

    @property
    def txn(self) -> ReadTxn:
        return self._node.txn

    @property
    def machine(self) -> StateMachine:
        return self._node.replica.machine

    def apply_at(self, now_ms: int, commands: Sequence[Command], *, is_restarted: bool = False) -> None:
        self._broker.advance(max(0, now_ms / 1000 - self._broker.now.timestamp()))
        for command in commands:
            self._node.leadership.propose(command, 1, 0, lambda _result, _index: None)
        self._broker.client.queues()


def add_user_data(client: Client, draw: random.Random) -> None:
    """Store valid objects with unusual names, content and times, in each state that a user can cause directly."""
    for _ in range(6):
        name, queue = draw.choices(NAMES, k=2)
        payloads = (*PAYLOADS, celery_payload((MARKUP,)))
        options = draw.choice(
            [{}, {"promise": True}, {"not_before": limits.TIME_MS_MAX // 1000}, {"unique": name}, {"order_key": name}]
        )
        headers = {draw.choice(HEADERS): draw.choice(HEADER_VALUES)}
        with suppress(InvalidRequest):
            data, content_type = draw.choice(payloads), draw.choice(CONTENT_TYPES)
            client.submit(name, data, queue=queue, content_type=content_type, tags=[name], headers=headers, **options)
            session = client.register_worker([name], [queue], name=name)
            for task in session.claim(1, wait=0):
                if (outcome := draw.randrange(3)) == 0:
                    session.fail(task, name, permanent=draw.random() < 0.7)
                elif outcome == 1:
                    session.complete(task, draw.choice(PAYLOADS), content_type=draw.choice(CONTENT_TYPES))
        with suppress(InvalidRequest):
            client.set_limit(name, concurrency=1)
            client.pause_limit(name, 60, key=queue)
        with suppress(InvalidRequest):
            draw.choice([client.cancel_where, client.purge_where])(tag=draw.choice(NAMES))


async def crawl(broker: MemoryBroker, urls: list[str], draw: random.Random, opened: Counter[str]) -> None:
    clock = broker._runtime.clock
    site, seen, budget = Site(ROUTES, RENDERER, clock), set(urls), Counter()
    while urls:
        url = urls.pop(draw.randrange(len(urls)))
        route = find_route(url)
        budget[route] += 1
        if route is None or budget[route] > PAGES_PER_ROUTE * (4 if route.path == "/tasks/{id}" else 1):
            continue
        try:
            response = await open_page(site, broker.async_client, clock, url)
        except NotFound:  # A page may link to a purged task.
            continue
        except Exception as error:
            error.add_note(f"while opening {url}")
            raise
        opened[route.path] += 1
        text = bytes(response.body).decode()
        if "text/html" in response.headers.get("content-type", ""):
            assert MARKUP not in text, url
        links = {html.unescape(link) for link in LINK.findall(text)} | {response.headers.get("location", url)}
        urls += sorted(links - seen)
        seen |= links


@pytest.mark.parametrize("seed", SEEDS)
def test_every_page_renders(seed: int) -> None:
    draw, opened = random.Random(seed), Counter()
    with memory_broker(seed=seed, check=False, start=datetime.fromtimestamp(START_MS / 1000, UTC)) as broker:
        kind = CleanupGenerator if seed % 5 == 3 else CommandGenerator
        generator = kind(seed, Leader(broker), is_durable=seed % 2 == 1, has_limits=seed % 4 in (1, 2))
        for _ in range(ROUNDS):
            for _ in range(ENTRIES):
                generator.entry()
            add_user_data(broker.client, draw)
            ids = [id.hex() for id in generator.known()]
            urls = [route.path for route in PAGES if "{" not in route.path]
            urls += [f"/{page}/{id}" for id in ids for page in ("tasks", "workflows")]
            urls += [f"/selected/{verb}?id={'&id='.join(ids[:20])}" for verb in ("retry", "cancel")]
            urls += [f"/bulk/{verb}_tasks?queue=q1" for verb in ("retry", "cancel", "purge")]
            anyio.run(crawl, broker, urls, draw, opened)
    assert {route.path for route in PAGES} - opened.keys() <= {"/tasks/{id}/log", "/groups/{id}"}
