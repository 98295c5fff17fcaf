"""Submissions under django-tenants, which keeps the tenant on the connection of each thread and coroutine."""

import asyncio
import sys
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

import pytest
from asgiref.sync import SyncToAsync, ThreadSensitiveContext, async_to_sync, sync_to_async
from django.core import checks
from django.db import connection, connections, transaction
from django.tasks import task, task_backends
from django.test import override_settings
from django.utils import timezone

from tests.unit.contrib.django_site import BACKEND, FILES, TASKS
from tq import ClientMiddleware, group
from tq.contrib.automatic.django_tenants import note_request_start
from tq.contrib.django import app
from tq.testing import memory_broker

PUBLIC = SimpleNamespace(schema_name="public")


@pytest.fixture(autouse=True)
def django_tenants(monkeypatch):
    def set_tenant(self, tenant, include_public=True):
        self.tenant, self.include_public_schema = tenant, include_public

    members = {"tenant": PUBLIC, "include_public_schema": True, "set_tenant": set_tenant}
    members["set_schema_to_public"] = lambda self: self.set_tenant(PUBLIC)
    for name, value in (members | {"schema_name": property(lambda self: self.tenant.schema_name)}).items():
        monkeypatch.setattr(type(connections["default"]), name, value, raising=False)
    monkeypatch.setitem(sys.modules, "django_tenants", SimpleNamespace())
    yield
    connection.set_tenant(PUBLIC)
    connections.close_all()
    for file in FILES:
        file.unlink(missing_ok=True)


def select(schema):
    connection.set_tenant(SimpleNamespace(schema_name=schema))


class SeenError(Exception):
    """Ends a submission before it needs a broker. Its argument is what the middleware has observed."""


class Observer(ClientMiddleware):
    def __init__(self, observe=lambda: connection.schema_name):
        self.observe = observe

    def before_submit(self, spec):
        raise SeenError(self.observe())


@task()
def remind(): ...


@app.task(name="tenants.child")
def child() -> None: ...


ROUTES = {
    "asubmit": lambda: child.asubmit(),
    "asubmit_many": lambda: child.asubmit_many([(), ()]),
    "chain": lambda: child.task().then(child.task()).asubmit(),
    "group": lambda: group([child.task(), child.task()]).asubmit(),
    "aenqueue": lambda: remind.aenqueue(),
}


@contextmanager
def site(middleware, **options):
    options |= {"brokers": "127.0.0.1:1", "middleware": [middleware], "enqueue_on_commit": False}
    with override_settings(TASKS=TASKS | {"default": BACKEND | {"OPTIONS": options}}):
        yield task_backends["default"].app


@contextmanager
def in_test_broker():
    with memory_broker() as broker:
        broker.use(app)
        yield broker


async def observe(route, schema="public"):
    select(schema)
    with pytest.raises(SeenError) as seen:
        await ROUTES[route]()
    assert connection.schema_name == schema
    return seen.value.args[0]


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("surroundings", [nullcontext, transaction.atomic, in_test_broker])
def test_middleware_sees_the_tenant_of_the_coroutine_or_else_that_of_its_queries(surroundings, route):
    with site(Observer()), surroundings():
        for own, of_queries, expected in [
            ("acme", "public", "acme"),
            ("public", "bolt", "bolt"),
            ("acme", "bolt", "acme"),
            ("public", "public", "public"),
        ]:
            select(of_queries)
            assert async_to_sync(observe)(route, own) == expected
            assert connection.schema_name == of_queries


@pytest.mark.parametrize("route", ["asubmit", "aenqueue"])
@pytest.mark.parametrize("surroundings", [nullcontext, in_test_broker])
@pytest.mark.parametrize(
    ("is_inherited", "is_installed", "of_queries", "expected"),
    [
        (True, True, "bolt", "bolt"),
        (True, True, "public", "public"),
        (True, True, "acme", "acme"),
        (False, True, "bolt", "acme"),
        (True, False, "bolt", "bolt"),
    ],
)
def test_a_request_does_not_get_the_tenant_of_an_inherited_connection(
    is_inherited, is_installed, of_queries, expected, surroundings, route, monkeypatch
):
    if not is_installed:  # Earlier tests have made this thread look like one of asgiref's.
        monkeypatch.delattr(SyncToAsync.threadlocal, "main_event_loop", raising=False)

    async def request():
        if is_inherited:
            select("other")
        async with ThreadSensitiveContext():
            if is_installed:
                await sync_to_async(note_request_start)()
            await sync_to_async(select)(of_queries)
            return await observe(route, "acme")

    with site(Observer()), surroundings():
        assert asyncio.run(request()) == expected


def test_middleware_gets_the_tenant_and_can_still_query():
    def query():
        connection.cursor().execute("SELECT 1")
        connection.close()
        return connection.schema_name

    with site(Observer(query)):
        assert asyncio.run(observe("asubmit", "acme")) == "acme"


def test_a_loop_in_the_thread_for_queries_does_not_wait_for_itself():
    async def request():
        async with ThreadSensitiveContext():
            return await sync_to_async(lambda: asyncio.run(asyncio.wait_for(observe("asubmit"), 30)))()

    with site(Observer()):
        assert asyncio.run(request()) == "public"


def test_middleware_sees_the_active_time_zone():
    async def view():
        with timezone.override("Asia/Tokyo"):
            return await observe("asubmit")

    with site(Observer(timezone.get_current_timezone_name)):
        assert asyncio.run(view()) == "Asia/Tokyo"


def test_children_get_the_tenant_of_their_parents_queries():
    seen = []

    class Recorder(ClientMiddleware):
        def before_submit(self, spec):
            seen.append(connection.schema_name)
            return spec

    with site(Recorder()):
        ping = app.signal("tenants.ping", int)

        @app.durable_task(name="tenants.parent")
        async def parent() -> None:
            await sync_to_async(select)("acme")
            await child.task()
            await group([child.task(), child.task()])
            await ping.asend_with_start(child.options(unique="only").task(), 1)
            await sync_to_async(select)("public")

        with memory_broker() as broker:
            broker.run(app)
            parent.submit().result(timeout=60)
    assert seen == ["public", *["acme"] * 4]


def by_type(**apps):
    return {"HAS_MULTI_TYPE_TENANTS": True, "TENANT_TYPES": {name: {"APPS": [each]} for name, each in apps.items()}}


@pytest.mark.parametrize(
    ("settings", "is_reported"),
    [
        ({"TENANT_APPS": ["shop", "tq.contrib.django"]}, True),
        ({"TENANT_APPS": ["tq.contrib.django.apps.TqConfig"]}, True),
        (by_type(public="tq.contrib.django", store="tq.contrib.django"), True),
        (by_type(public="tq.contrib.django", store="shop"), False),
        ({"TENANT_APPS": ["shop"]}, False),
        ({"TENANT_APPS": ["tq.contrib.django"], "TQ_OUTBOX": None}, False),
        ({}, False),
    ],
)
def test_an_outbox_in_each_tenants_schema_is_reported_without_stopping_the_site(settings, is_reported):
    with override_settings(**{"TQ_OUTBOX": "default"} | settings):
        found = [(message.id, message.is_serious()) for message in checks.run_checks(databases=["default"])]
    assert [each for each in found if each[0] != "tq.E002"] == [("tq.W001", False)] * is_reported
