"""The ``Connections`` middleware keeps one task's threads, connections and transactions from another."""

import asyncio
import threading
from collections.abc import Iterable, Iterator
from contextvars import Context
from types import SimpleNamespace
from typing import ClassVar

import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.locmem import LocMemCache
from django.db import OperationalError, connections, transaction
from django.db.utils import ConnectionHandler
from django.test import override_settings

from tests.unit.contrib.django_site import FILES
from tests.unit.worker.jobs import create_context
from tq import App, Fatal, step
from tq.contrib.django import Connections
from tq.durable.operations import step_tries
from tq.testing import inline, memory_broker
from tq.worker.middleware import apply_middleware


@pytest.fixture(autouse=True)
def remove_databases() -> Iterator[None]:
    yield
    connections.close_all()
    for file in FILES:
        file.unlink(missing_ok=True)


async def attempt(function):
    return await Connections().around_async(create_context(1), function)


def query():
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT 1")
        return cursor.fetchone()[0]


def test_cleanup_of_one_task_does_not_close_the_cursor_of_another():
    async def export():
        cursor = await sync_to_async(lambda: connections["default"].cursor())()
        await sync_to_async(cursor.execute)("SELECT 7")
        assert await asyncio.create_task(attempt(sync_to_async(query))) == 1
        return await sync_to_async(lambda: cursor.fetchone())()

    assert asyncio.run(attempt(export)) == (7,)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_slow_query_does_not_stall_other_tasks(is_cancelled):
    started, release = threading.Event(), threading.Event()

    def slow_query():
        started.set()
        release.wait(60)

    async def main():
        slow = asyncio.create_task(attempt(sync_to_async(slow_query)))
        await asyncio.to_thread(started.wait, 60)
        while is_cancelled and not slow.done():
            slow.cancel()
            await asyncio.sleep(0)
        try:
            return await asyncio.wait_for(attempt(sync_to_async(query)), 30)
        finally:
            release.set()
            await asyncio.wait([slow])

    assert asyncio.run(main()) == 1


def test_consecutive_tasks_reuse_a_thread_but_leftover_coroutines_do_not():
    find_thread = sync_to_async(threading.current_thread)

    async def main():
        resume, leftovers = asyncio.Event(), []

        async def leftover():
            await resume.wait()
            return await find_thread()

        async def first():
            leftovers.append(asyncio.create_task(leftover()))
            return await find_thread()

        thread = await attempt(first)
        assert await attempt(find_thread) is thread
        resume.set()
        assert await leftovers[0] is not thread

    asyncio.run(main())


def test_attempts_reuse_only_idle_caches_of_the_current_settings():
    def run(function):
        return Connections().around(create_context(1), function)

    def find():
        return caches["default"]

    local = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
    with override_settings(CACHES={"unused": {"BACKEND": "no.such"}, "default": local}):
        first, concurrent = Context().run(run, lambda: (find(), Context().run(run, find)))
        assert Context().run(run, find) is first is not concurrent
        assert find() is run(find)  # A test keeps its own object, which it may have patched.
    assert Context().run(run, find) not in (first, concurrent)


@pytest.mark.parametrize("option", ["key_prefix", "version", "key_func", "default_timeout"])
def test_changed_cache_option_does_not_reach_the_next_attempt(option):
    def change():
        cache = caches["default"]
        found = getattr(cache, option)
        setattr(cache, option, 7)
        return cache, found

    first, second = (Context().run(Connections().around, create_context(1), change) for _ in range(2))
    assert first == second


class BufferingCache(LocMemCache):
    """Keeps values in memory until it is closed."""

    def __init__(self, location, params):
        super().__init__(location, params)
        self.buffer, self.is_broken = [], location == "broken"

    def close(self):
        if self.is_broken:
            raise ConnectionError
        self.buffer.clear()


@pytest.mark.parametrize("location", ["working", "broken"])
def test_values_that_a_cache_keeps_until_it_is_closed_do_not_reach_the_next_attempt(location):
    def use():
        caches["default"].buffer.append(1)
        return len(caches["default"].buffer)

    with override_settings(CACHES={"default": {"BACKEND": f"{__name__}.BufferingCache", "LOCATION": location}}):
        assert [Context().run(Connections().around, create_context(1), use) for _ in range(2)] == [1, 1]


class PooledCache(BufferingCache):
    """Disconnects its process's pool when it is closed, under the conditions of django-redis and django-valkey."""

    disconnects: ClassVar[list[str]] = []

    def __init__(self, location, params):
        super().__init__(location, params)
        self.options = params.get("OPTIONS", {})

    def close(self):
        super().close()
        if self.options.get("CLOSE_CONNECTION", getattr(settings, f"{self.package}_CLOSE_CONNECTION".upper(), False)):
            self.disconnects.append(self.package)


class OwnCache(PooledCache): ...


@pytest.mark.parametrize("package", ["django_redis", "django_valkey"])
@pytest.mark.parametrize("is_global", [False, True])
def test_a_cache_is_closed_without_disconnecting_the_shared_pool(package, is_global, monkeypatch):
    def use():
        caches["default"].buffer.append(1)
        return len(caches["default"].buffer)

    for name, value in {"__module__": f"{package}.cache", "package": package, "disconnects": []}.items():
        monkeypatch.setattr(PooledCache, name, value, raising=False)
    cache = {"BACKEND": f"{__name__}.OwnCache", "OPTIONS": {} if is_global else {"CLOSE_CONNECTION": True}}
    with override_settings(CACHES={"default": cache}, **{f"{package}_CLOSE_CONNECTION".upper(): is_global}):
        assert [Context().run(Connections().around, create_context(1), use) for _ in range(2)] == [1, 1]
        assert PooledCache.disconnects == []
        caches.create_connection("default").close()  # Requests keep the setting.
        assert PooledCache.disconnects == [package]


def leave_transaction_open():
    transaction.atomic().__enter__()


def test_open_transaction_of_an_asyncio_task_does_not_break_the_next():
    asyncio.run(attempt(sync_to_async(leave_transaction_open)))
    assert asyncio.run(attempt(sync_to_async(query))) == 1


def test_open_transaction_of_a_def_task_does_not_break_the_next():
    run = apply_middleware(lambda function, _ctx: function(), [Connections()], is_async=False)
    run(leave_transaction_open, create_context(1))
    assert run(query, create_context(2)) == 1


@pytest.mark.parametrize("state", ["completed", "dead"])
def test_step_with_a_timeout_closes_only_the_connection_of_its_thread(state):
    app, used = App(), []

    @step(name="charge", timeout=600)
    def charge() -> None:
        query()
        used.append(connections["default"])
        if state == "dead":
            raise Fatal("declined")

    @app.durable_task
    def bill() -> None:
        query()
        charge()

    with inline(app):
        assert bill.submit().status().state == state
    assert [database.connection for database in used] == [None]
    assert connections["default"].connection is not None


def test_step_with_a_timeout_can_return_an_unread_cursor():
    app, used = App(), []

    @step(name="list_ids", timeout=600)
    def list_ids() -> Iterable[int]:
        cursor = connections["default"].cursor()
        used.append(cursor.connection)
        cursor.execute("SELECT 1 UNION SELECT 2")
        return (row[0] for row in cursor)

    @app.durable_task
    def total() -> int:
        return sum(list_ids())

    with inline(app):
        assert total.submit().result() == 3
    used[0].close()


@pytest.mark.parametrize("error", [OperationalError, TimeoutError])
def test_step_that_gets_no_pooled_connection_explains_the_pool_size(error, monkeypatch, caplog):
    """Either the pool's timeout or the step's can expire first."""
    waiting, release = threading.Event(), threading.Event()

    def wait():
        if error is TimeoutError:
            waiting.set()
            release.wait(60)
        raise OperationalError

    pool = {"__name__": "psycopg_pool.pool", "wait": wait, "open": lambda: None}
    exec("def getconn(): wait()", pool)
    database = ConnectionHandler({"default": {"ENGINE": "django.db.backends.postgresql"}})["default"]
    monkeypatch.setattr(type(database), "pool", SimpleNamespace(**pool))
    monkeypatch.setattr(step_tries, "RealClock", lambda: SimpleNamespace(monotonic_ms=waiting.is_set))
    with pytest.raises(error, match="max_size"):
        step_tries.call_with_timeout(lambda: database.get_new_connection({}), error.__name__, 1, lambda: 0)
    release.set()
    assert "max_size" in caplog.text


def test_batch_with_mixed_headers_causes_no_warning(caplog):
    app = App(worker_middleware=[Connections()])

    @app.batch_task(name="index-with-connections", size=2, wait=20)
    def index(documents: list[str]) -> list[int]:
        return [len(documents)] * len(documents)

    with memory_broker() as broker:
        broker.run(app)
        handles = [index.options(headers={"tenant": tenant}).submit("document") for tenant in "ab"]
        assert [handle.result() for handle in handles] == [2, 2]
    assert "different headers" not in caplog.text
