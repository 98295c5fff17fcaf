"""Compares tq with plain Python for the errors, values and decorators of real libraries.

``test_census.py`` runs this file in its own process, because it configures Django.
"""

import asyncio
import configparser
import http.server
import json
import socket
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any
from uuid import UUID, uuid4
from xml.etree import ElementTree

import aiohttp
import asyncpg
import azure.core.exceptions
import botocore.session
import django
import httpx
import jsonschema
import marshmallow
import psycopg
import psycopg2.errors
import pymongo.errors
import pytest
import requests
import sqlalchemy
import sqlmodel
import stripe
import tenacity
import werkzeug.exceptions
import yaml
from azure.core import PipelineClient
from azure.core.rest import HttpRequest
from botocore.config import Config
from botocore.exceptions import ClientError
from botocore.stub import Stubber
from django.conf import settings
from django.core.exceptions import ValidationError
from django.db import models
from rest_framework import serializers

from tests.support.step_errors import catch_around_step
from tq import App, ConfigError, Retry, step
from tq.testing import inline

settings.configure()
django.setup()
TOKEN = "canary0123456789"
AUTH = {"Authorization": f"Bearer {TOKEN}", "X-Api-Key": TOKEN, "Cookie": f"id={TOKEN}"}


class Provider(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(429)
        for name, value in [("retry-after", "7"), ("Content-Length", "0"), *[("Set-Cookie", f"id={TOKEN}")] * 2]:
            self.send_header(name, value)
        self.end_headers()

    def do_POST(self) -> None:
        """Decline a card, as Stripe does."""
        self.rfile.read(int(self.headers["Content-Length"]))
        intent = {"object": "payment_intent", "id": "pi_1", "metadata": AUTH, "lines": [{"amount": 500}]}
        error = {"type": "card_error", "message": "Declined", "decline_code": "lost_card", "payment_intent": intent}
        self.send_response_only(402)
        self.end_headers()
        self.wfile.write(json.dumps({"error": error}).encode())


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with http.server.HTTPServer(("127.0.0.1", 0), Provider) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def unreachable(get: Callable[[str], object]) -> None:
    with socket.socket() as unlistening:
        unlistening.bind(("127.0.0.1", 0))
        get(f"http://127.0.0.1:{unlistening.getsockname()[1]}/")


def requests_get(url: str) -> None:
    requests.get(url, headers=AUTH, timeout=60).raise_for_status()


def httpx_get(url: str) -> None:
    httpx.get(url, headers=AUTH, timeout=60).raise_for_status()


def urllib_get(url: str) -> None:
    try:
        urllib.request.urlopen(urllib.request.Request(url, headers=AUTH))
    except urllib.error.HTTPError as error:
        error.close()
        raise


def aiohttp_get(url: str) -> None:
    async def get() -> None:
        async with aiohttp.ClientSession(headers=AUTH, raise_for_status=True) as session:
            await session.get(url)

    asyncio.run(get())


def azure_get(url: str) -> None:
    with PipelineClient(url, policies=[]) as client:
        client.send_request(HttpRequest("GET", url, headers=AUTH)).raise_for_status()


def s3_get(url: str) -> None:
    config = Config(signature_version=botocore.UNSIGNED)
    s3 = botocore.session.Session().create_client("s3", "us-east-1", endpoint_url=url, config=config)
    with Stubber(s3) as service:
        service.add_client_error("get_object", "NoSuchKey", http_status_code=404)
        s3.get_object(Bucket="reports", Key="today")


def stripe_pay(url: str) -> None:
    client = stripe.StripeClient(TOKEN, base_addresses={"api": url})
    client.v1.payment_intents.create({"amount": 500, "currency": "eur"})


def query(_url: str) -> None:
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as connection:
        connection.exec_driver_sql("select ? from missing", (b"a",))


def throw(error: Exception, **state: Any) -> None:
    error.__setstate__(state)
    raise error


class User(models.Model):
    email = models.EmailField()
    name = models.CharField(max_length=2)

    class Meta:
        app_label = "shop"


class Signup(serializers.Serializer):
    email = serializers.EmailField()


def response_fields(error: Any) -> object:
    return bool(error.response), error.response.status_code, error.response.headers["Retry-After"]


# Each row has a call that fails, the class that users catch, and what they read from the error.
ERRORS: dict[str, tuple[Callable[[str], object], type[Exception], Callable[[Any], object]]] = {
    "requests": (requests_get, requests.HTTPError, response_fields),
    "httpx": (httpx_get, httpx.HTTPStatusError, response_fields),
    "azure": (azure_get, azure.core.exceptions.HttpResponseError, response_fields),
    "aiohttp": (aiohttp_get, aiohttp.ClientResponseError, lambda e: (e.status, e.headers.get("Retry-After"))),
    "urllib": (urllib_get, urllib.error.HTTPError, lambda e: (e.code, e.headers["Retry-After"], e.headers["Absent"])),
    "requests connection": (
        lambda _: unreachable(requests_get),
        requests.ConnectionError,
        lambda e: type(e.args[0].reason),
    ),
    "httpx connection": (lambda _: unreachable(httpx_get), httpx.ConnectError, lambda e: e.args),
    "aiohttp connection": (
        lambda _: unreachable(aiohttp_get),
        aiohttp.ClientConnectorError,
        lambda e: (e.host, e.errno),
    ),
    "urllib connection": (lambda _: unreachable(urllib_get), urllib.error.URLError, lambda e: e.reason.errno),
    "botocore": (s3_get, ClientError, lambda e: (e.response, e.operation_name, type(e).__name__)),
    "Stripe": (
        stripe_pay,
        stripe.CardError,
        lambda e: (
            e.error and e.error.decline_code,
            e.error["type"],
            e.error.param,
            hasattr(e.error, "absent"),
            e.http_status,
            e.user_message,
        ),
    ),
    "Stripe's nested objects": (
        stripe_pay,
        stripe.CardError,
        lambda e: (e.error.payment_intent.id, [(line.amount, str(line)) for line in e.error.payment_intent.lines]),
    ),
    "Django": (lambda _: User(email="x", name="long").clean_fields(), ValidationError, lambda e: e.message_dict),
    "REST framework": (
        lambda _: Signup(data={}).is_valid(raise_exception=True),
        serializers.ValidationError,
        lambda e: e.get_full_details(),
    ),
    "SQLAlchemy": (query, sqlalchemy.exc.OperationalError, lambda e: (e.params, e.orig.sqlite_errorname)),
    "psycopg": (
        lambda _: throw(psycopg.IntegrityError("duplicate", info={ord("n"): b"key"})),
        psycopg.Error,
        lambda e: e.diag.constraint_name,
    ),
    "psycopg2": (
        lambda _: throw(psycopg2.errors.UniqueViolation("duplicate"), pgcode="23505"),
        psycopg2.IntegrityError,
        lambda e: e.pgcode,
    ),
    "asyncpg": (
        lambda _: throw(asyncpg.PostgresError.new({"C": "23505", "M": "duplicate", "n": "key"})),
        asyncpg.UniqueViolationError,
        lambda e: e.as_dict(),
    ),
    "pymongo": (
        lambda _: throw(pymongo.errors.BulkWriteError({"writeErrors": [{"code": 11000, "op": {"_id": uuid4()}}]})),
        pymongo.errors.PyMongoError,
        lambda e: e.details,
    ),
    "marshmallow": (
        lambda _: marshmallow.Schema(many=True).load([{"a": 1}]),
        marshmallow.ValidationError,
        lambda e: e.messages,
    ),
    "jsonschema": (
        lambda _: jsonschema.validate([1], {"items": {"anyOf": [{"type": "string"}]}}),
        jsonschema.ValidationError,
        lambda e: (e.json_path, e.absolute_schema_path, e.parent.validator),
    ),
    "werkzeug": (
        lambda _: werkzeug.exceptions.abort(429, retry_after=7),
        werkzeug.exceptions.HTTPException,
        lambda e: e.get_headers(),
    ),
    "yaml": (lambda _: yaml.safe_load("a: ["), yaml.YAMLError, lambda e: e.problem),
    "ElementTree": (lambda _: ElementTree.fromstring("<a"), ElementTree.ParseError, lambda e: (e.code, e.position)),
    "configparser": (
        lambda _: configparser.ConfigParser().read_string("[a]\nb"),
        configparser.ParsingError,
        lambda e: e.errors,
    ),
}


@pytest.mark.parametrize("name", ERRORS)
def test_error_is_handled_as_in_plain_python(name: str, url: str) -> None:
    call, cls, observe = ERRORS[name]
    with pytest.raises(cls) as raised:
        call(url)
    expected = observe(raised.value), str(raised.value)
    copies, history = catch_around_step(raised.value)
    assert all(isinstance(copy, cls) for copy in copies)
    assert [(observe(copy), str(copy)) for copy in copies] == [expected] * 2
    assert TOKEN.encode() not in history


class HeroPatch(sqlmodel.SQLModel):
    id: UUID = sqlmodel.Field(default_factory=uuid4)
    name: str | None = None
    age: int | None = None


def test_partial_update_keeps_its_generated_id_and_unset_fields() -> None:
    app, sent = App(), HeroPatch(name="a")

    @app.task
    def echo(patch: HeroPatch) -> HeroPatch:
        return patch

    with inline(app):
        assert echo.submit(sent).result().model_dump(exclude_unset=True) == {"id": sent.id, "name": "a"}


DECORATED = """
{decorators}
async def flaky() -> None:
    calls.append(None)
    if len(calls) < 3:
        raise ConnectionError
"""


def run_decorated(decorators: str, monkeypatch: pytest.MonkeyPatch) -> int:
    """Run a decorated step that fails twice, and return the number of its calls."""
    app, module = App(), ModuleType("decorated")
    monkeypatch.setitem(sys.modules, "decorated", module)
    vars(module).update(step=step, retry=tenacity.retry, calls=[])
    exec(DECORATED.format(decorators=decorators), vars(module))

    @app.durable_task(retry=Retry(max_attempts=1))
    async def run() -> None:
        await module.flaky()

    with inline(app):
        run.submit().result()
    return len(module.calls)


def test_tenacity_retries_inside_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_decorated("@step\n@retry", monkeypatch) == 3


def test_tenacity_is_rejected_above_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"decorated\.flaky"):
        run_decorated("@retry\n@step", monkeypatch)
