"""Somebody pastes an API key into each field, address and option that there is: no answer, log or file has it."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from tests.integration.cluster.processes import Sandbox, tq_within
from tests.integration.cluster.test_permissions import PAGES, ROWS, Shop
from tq.auth import api_keys
from tq.system import RealRandom
from tq.web.api.routes import OPERATIONS_BY_NAME

SHOWN = 20
"""Characters of a secret that nothing may have."""


@pytest.fixture(scope="module")
def shop(shared_ground: Sandbox) -> Shop:
    return Shop(shared_ground)


@pytest.fixture(scope="module")
def key() -> str:
    return api_keys.new(RealRandom()).text


def test_http_repeats_no_key(shop: Shop, key: str) -> None:
    for name, arguments in ROWS.items():
        path, more = arguments(shop, "shop")
        for field in OPERATIONS_BY_NAME[name].validators:
            if field in path:
                answer = shop.ask(shop.key, name, {**path, field: key}, more)
            else:
                answer = shop.ask(shop.key, name, path, {**more, field: key})
            assert key[-SHOWN:] not in answer.body.decode() + str(answer.headers), (name, field)
    for field in ("type", "queue", "id", "idempotency_key", "order_key", "concurrency_key", "rate_key", "fair_key"):
        answer = shop.ask(shop.key, "submit_tasks", {}, {"type": "t", "queue": "shop", field: key})
        assert (answer.status, key[-SHOWN:] in answer.body.decode()) == (400, False), (field, answer)
    for more in ({"tags": [key]}, {"headers": {"x": key}}, {"headers": {key: "x"}}, {"unique": {"key": key}}):
        answer = shop.ask(shop.key, "submit_tasks", {}, {"type": "t", "queue": "shop", **more})
        assert (answer.status, key[-SHOWN:] in answer.body.decode()) == (400, False), (more, answer)
    _look_at_files(shop, key)


def test_pages_repeat_no_key(shop: Shop, key: str) -> None:
    addresses = [f"/search?q={key}", f"/tasks/{key}", f"/queues/{key}", f"/{key}", f"/?{key}", f"/login?next={key}"]
    addresses += [
        f"/tasks?{field}={key}" for field in ("tag", "type", "queue", "worker", "error", "id_prefix", "state", "x")
    ]
    addresses += [f"{page}{'&' if '?' in page else '?'}name={key}" for page in PAGES]
    for address in addresses:
        answer = shop.web.request("GET", f"/{address}", Authorization=f"Bearer {shop.key}")
        assert key[-SHOWN:] not in answer.body.decode() + str(answer.headers), address
    _look_at_files(shop, key)


COMMANDS = (
    "list --tag {key}", "list --queue {key}", "status {key}", "explain {key}", "cancel {key}", "cancel --queue {key} --yes", "retry --type {key} --yes",
    "queues pause {key}", "queues pause shop --reason {key}", "queues set {key} --max-length 5", "submit --type {key}", "submit --type t --queue {key}",
    "submit --type t --tag {key}", "submit --type t --id {key}", "cron set {key} @daily --type t", "cron show {key}", "workers drain {key}",
    "events {key}", "jobs show {key}", "keys create --name {key}", "audit --by {key}", "{key}", "queues {key}", "--{key}", "list --{key}", "list --limit {key}",
    "keys revoke {key} --yes", "keys rotate {key}", "queues --brokers {key}", "queues --brokers tq://:{key}x@127.0.0.1:1", "queues --timeout {key}",
)  # fmt: skip


def test_commands_repeat_no_key(shop: Shop, key: str) -> None:
    for command in COMMANDS:
        done = tq_within(*command.format(key=key).split(), brokers=shop.broker.address, TQ_API_KEY=shop.key)
        assert key[-SHOWN:] not in done.stdout + done.stderr, (command, done.stderr)
    _look_at_files(shop, key)


def _look_at_files(shop: Shop, key: str) -> None:
    """Logs, the journal, the store."""
    found = [
        file
        for file in shop.broker.data.parent.rglob("*")
        if file.is_file() and key[-SHOWN:].encode() in file.read_bytes()
    ]
    assert not found
    assert quote(key) == key, "else it might stand there in another form"
