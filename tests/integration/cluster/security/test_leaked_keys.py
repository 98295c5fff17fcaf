"""An API key that is pasted into any field, URL or option never appears in a response, log or file."""

from urllib.parse import quote

import pytest

from tests.integration.cluster.processes import Sandbox, tq_within
from tests.integration.cluster.security.endpoints import PAGES, ROWS, Shop
from tq.auth import api_keys
from tq.system import RealRandom
from tq.web.api.routes import OPERATIONS_BY_NAME

SECRET_SUFFIX_CHARS = 20
"""The length of the key's suffix that must not appear anywhere."""


@pytest.fixture(scope="module")
def shop(shared_sandbox: Sandbox) -> Shop:
    return Shop(shared_sandbox)


@pytest.fixture(scope="module")
def key() -> str:
    return api_keys.new(RealRandom()).text


def test_http_api_never_echoes_a_key(shop: Shop, key: str) -> None:
    for name, arguments in ROWS.items():
        path, fields = arguments(shop, "shop")
        for field in OPERATIONS_BY_NAME[name].validators:
            if (name, field) == ("send_signal", "value"):
                continue  # Like a payload, a signal's value belongs to the user and is stored unscanned.
            if field in path:
                response = shop.request(shop.key, name, {**path, field: key}, fields)
            else:
                response = shop.request(shop.key, name, path, {**fields, field: key})
            assert key[-SECRET_SUFFIX_CHARS:] not in response.body.decode() + str(response.headers), (name, field)
    for field in ("type", "queue", "id", "idempotency_key", "order_key", "concurrency_key", "rate_key", "fair_key"):
        response = shop.request(shop.key, "submit_tasks", {}, {"type": "t", "queue": "shop", field: key})
        assert (response.status, key[-SECRET_SUFFIX_CHARS:] in response.body.decode()) == (400, False), (
            field,
            response,
        )
    for fields in ({"tags": [key]}, {"headers": {"x": key}}, {"headers": {key: "x"}}, {"unique": {"key": key}}):
        response = shop.request(shop.key, "submit_tasks", {}, {"type": "t", "queue": "shop", **fields})
        assert (response.status, key[-SECRET_SUFFIX_CHARS:] in response.body.decode()) == (400, False), (
            fields,
            response,
        )
    _assert_key_not_on_disk(shop, key)


@pytest.mark.parametrize("form", ["{key}", "tqs://:{key}@a?ca=system", "tqs://ada:{secret}@a?ca=system"])
def test_web_ui_never_echoes_a_key(shop: Shop, key: str, form: str) -> None:
    secret = key[-SECRET_SUFFIX_CHARS:]
    text = quote(form.format(key=key, secret=secret), safe="")
    addresses = [
        f"/search?q={text}",
        f"/tasks/{text}",
        f"/queues/{text}",
        f"/{text}",
        f"/?{text}",
        f"/login?next={text}",
    ]
    addresses += [
        f"/tasks?{field}={text}" for field in ("tag", "type", "queue", "worker", "error", "id_prefix", "state", "x")
    ]
    addresses += [f"{page}{'&' if '?' in page else '?'}name={text}" for page in PAGES]
    for address in addresses:
        response = shop.web.request("GET", f"/{address}", Authorization=f"Bearer {shop.key}")
        assert secret not in response.body.decode() + str(response.headers), address
    _assert_key_not_on_disk(shop, key)


COMMANDS = (
    "list --tag {key}",
    "list --queue {key}",
    "status {key}",
    "explain {key}",
    "cancel {key}",
    "cancel --queue {key} --yes",
    "retry --type {key} --yes",
    "queues pause {key}",
    "queues pause shop --reason {key}",
    "queues set {key} --max-length 5",
    "submit --type {key}",
    "submit --type t --queue {key}",
    "submit --type t --tag {key}",
    "submit --type t --id {key}",
    "cron set {key} @daily --type t",
    "cron show {key}",
    "workers drain {key}",
    "events {key}",
    "jobs show {key}",
    "keys create --name {key}",
    "audit --by {key}",
    "{key}",
    "queues {key}",
    "--{key}",
    "list --{key}",
    "list --limit {key}",
    "keys revoke {key} --yes",
    "keys rotate {key}",
    "queues --brokers {key}",
    "queues --brokers tq://:{key}x@127.0.0.1:1",
    "queues --timeout {key}",
)


def test_commands_never_echo_a_key(shop: Shop, key: str) -> None:
    for command in COMMANDS:
        completed = tq_within(*command.format(key=key).split(), brokers=shop.broker.address, TQ_API_KEY=shop.key)
        assert key[-SECRET_SUFFIX_CHARS:] not in completed.stdout + completed.stderr, (command, completed.stderr)
    _assert_key_not_on_disk(shop, key)


def _assert_key_not_on_disk(shop: Shop, key: str) -> None:
    """Check the logs, the journal and the store."""
    leaks = [
        file
        for file in shop.broker.data.parent.rglob("*")
        if file.is_file() and key[-SECRET_SUFFIX_CHARS:].encode() in file.read_bytes()
    ]
    assert not leaks
    assert quote(key) == key, "a key that URL encoding changes could escape this search"
