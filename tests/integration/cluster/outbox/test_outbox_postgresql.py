"""The relay on a real PostgreSQL server, with both drivers, with and without Django, and behind PgBouncer."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count
from typing import Any

import attrs
import psycopg
import psycopg2
import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually
from tests.support.outbox import begin_outbox
from tests.support.postgresql import Server, pgbouncer, postgresql
from tq import AsyncClient, Client
from tq.contrib.outbox import Relay, create_tables, outbox
from tq.contrib.outbox.relay_lease import Lease
from tq.contrib.outbox.tables import open_database
from tq.devserver.processes import Process
from tq.testing import memory_broker

SETTINGS = """
DATABASES = {{"default": {{
    "ENGINE": "django.db.backends.postgresql", "NAME": "{name}", "USER": "tq", "HOST": "{host}", "PORT": {port}
}}}}
INSTALLED_APPS = ["tq.contrib.django"]
TQ_OUTBOX = "default"
"""
LAUNCHER = """
import runpy, sys
from tq.contrib.outbox import postgresql, relay
relay.RETRY_S, relay.STOP_S, postgresql.RESPONSE_TIMEOUT_S = 0.05, 0.5, {timeout}
if "{driver}" == "psycopg2":
    sys.modules["psycopg"] = None
runpy.run_module("{program}", run_name="__main__")
"""
DEFAULT_OUTBOX = """
import django
from django.conf import settings

del settings.TQ_OUTBOX
settings.TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend"}}
django.setup()
from django.core.management import call_command
from django.db import transaction
from tq.contrib.django import app, delivery

delivery.SEND_TIMEOUT_S = 60  # The machine may be busy.
call_command("migrate", verbosity=0)
ship = app.task(name="ship", queue=settings.DATABASES["default"]["NAME"], order_key="one")(lambda number: None)
with transaction.atomic():
    ship.submit_many([(number,) for number in range(150)])
    ship.submit(150)
"""
NUMBERS = count()


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with postgresql("-c fsync=off -c max_prepared_transactions=2") as server:
        yield server


@pytest.fixture(scope="module")
def broker() -> Iterator[Broker]:
    with Sandbox() as sandbox:
        broker = sandbox.broker()
        broker.start_ready()
        yield broker


@attrs.frozen
class Shop:
    """An empty database, and a queue of the same name."""

    sandbox: Sandbox
    server: Server
    broker: Broker
    name: str

    def url(self, port: int = 5432) -> str:
        return f"postgresql://tq@/{self.name}?host={self.server.folder}&port={port}"

    def query(self, sql: str, port: int = 5432) -> list[Any]:
        with psycopg.connect(self.url(port), autocommit=True) as connection:
            return [row[0] for row in connection.execute(sql)]

    def start(self, program: str, driver: str, *arguments: str, port: int = 5432, timeout: int = 600) -> Process:
        settings = SETTINGS.format(name=self.name, host=self.server.folder, port=port)
        (self.sandbox.folder / "settings.py").write_text(settings)
        arguments = arguments or (("tq_outbox",) if program == "django" else ("outbox", self.url(port)))
        argv = [sys.executable, "-c", LAUNCHER.format(program=program, driver=driver, timeout=timeout), *arguments]
        environ = {"TQ_BROKERS": self.broker.address, "DJANGO_SETTINGS_MODULE": "settings", "PGAPPNAME": "relay"}
        process = self.sandbox.process(arguments[0], argv, [self.sandbox.folder, ROOT], environ)
        process.start()
        return process

    def assert_delivers(self, relay: Process, tasks: int = 1) -> None:
        with Client(self.broker.address) as client:
            for _ in range(tasks):
                with psycopg.connect(self.url()) as connection, begin_outbox(connection):
                    submitted = client.submit("ship", queue=self.name)
                eventually("the row is sent", lambda: not self.query("SELECT seq FROM tq_outbox"), relay)
                assert client.get(submitted.id).queue == self.name

    def relay_backends(self) -> list[int]:
        return self.query(
            "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() "
            "AND backend_type = 'client backend' AND application_name = 'relay'"
        )

    @contextmanager
    def frozen_backends(self) -> Iterator[None]:
        """Freeze the relay's server processes. Their sockets stay open, as with a proxy that forwards nothing."""
        pids = self.relay_backends()
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)


@pytest.fixture
def shop(sandbox: Sandbox, server: Server, broker: Broker) -> Shop:
    name = f"shop{next(NUMBERS)}"
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return Shop(sandbox, server, broker, name)


def wait_for_log(relay: Process, text: str) -> None:
    eventually(f"the relay logs {text!r}", lambda: text in relay.log.read_text(), relay)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize("program", ["tq", "django"])
def test_relay_survives_missing_tables_a_lost_connection_and_silence(shop: Shop, program: str, driver: str) -> None:
    relay = shop.start(program, driver, timeout=1)
    wait_for_log(relay, "no outbox tables")
    create_tables(shop.url())
    shop.assert_delivers(relay)
    for pid in shop.relay_backends():
        shop.query(f"SELECT pg_terminate_backend({pid})")
    wait_for_log(relay, "cannot access")
    shop.assert_delivers(relay)
    with shop.frozen_backends():
        shop.assert_delivers(relay)
    assert "did not respond" in relay.log.read_text()
    assert relay.stop() == 0


def test_sigterm_stops_a_relay_that_is_blocked_in_the_driver(shop: Shop) -> None:
    """While psycopg2 waits for the server, its thread runs no signal handler."""
    create_tables(shop.url())
    with psycopg.connect(shop.url()) as connection:
        connection.execute("LOCK tq_outbox")
        relay = shop.start("django", "psycopg2")
        eventually("the relay is blocked", lambda: bool(shop.query("SELECT 1 FROM pg_locks WHERE NOT granted")), relay)
        with shop.frozen_backends():
            assert relay.stop() == 0


@pytest.mark.parametrize("program", ["tq", "django"])
def test_relay_leaves_no_state_on_a_pooled_connection(shop: Shop, program: str) -> None:
    create_tables(shop.url())
    with pgbouncer(shop.server) as port:
        relay = shop.start(program, "psycopg", port=port)
        shop.assert_delivers(relay, tasks=4)  # psycopg prepares a statement after five executions.
        changed = shop.query("SELECT name FROM pg_settings WHERE source = 'session'", port)
        assert set(changed) <= {"TimeZone", "application_name", "client_encoding"}  # PgBouncer tracks these by client.
        assert shop.query("SELECT pg_listening_channels()", port) == []
        assert shop.query("SELECT name FROM pg_prepared_statements", port) == []
        assert relay.stop() == 0


@pytest.mark.parametrize(
    ("driver", "options"),
    [(psycopg, {}), (psycopg, {"cursor_factory": psycopg.RawCursor}), (psycopg2, {})],
    ids=["psycopg", "raw cursor", "psycopg2"],
)
def test_each_driver_writes_rows_of_its_transaction(shop: Shop, driver: Any, options: dict[str, Any]) -> None:
    create_tables(shop.url())
    payload = bytes(range(256))
    with memory_broker() as broker, closing(driver.connect(shop.url(), **options)) as connection:
        with begin_outbox(connection):
            broker.client.submit("ship")
            connection.rollback()
            committed = broker.client.submit("ship", payload)
            connection.commit()
        assert Relay(shop.url(), broker.client).send() == 1
        assert broker.client.get(committed.id).payload == payload


@pytest.mark.parametrize("is_scoped", [False, True])
def test_concurrent_submissions_share_an_asynchronous_session(shop: Shop, is_scoped: bool) -> None:
    async def submit() -> None:
        engine = create_async_engine(shop.url().replace("postgresql:", "postgresql+psycopg:"))
        make = async_sessionmaker(engine)
        session = async_scoped_session(make, asyncio.current_task) if is_scoped else make()
        async with AsyncClient(shop.broker.address) as client:
            await session.begin()
            with outbox(session):
                await asyncio.gather(*(client.submit("ship") for _ in range(3)))
        await session.commit()
        await engine.dispose()

    create_tables(shop.url())
    asyncio.run(submit())
    assert shop.query("SELECT COUNT(*) FROM tq_outbox") == [3]


def test_tables_can_be_created_concurrently(shop: Shop) -> None:
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(create_tables, [shop.url()] * 8))
    assert shop.query("SELECT COUNT(*) FROM tq_outbox") == [0]


def test_first_two_relays_can_request_the_lease_together(shop: Shop) -> None:
    create_tables(shop.url())
    with closing(open_database(shop.url())) as first, closing(open_database(shop.url())) as second:

        def acquire_second() -> bool:
            with second.transaction():
                return Lease(second, "second").acquire()

        with ThreadPoolExecutor(1) as pool:
            with first.transaction():
                assert Lease(first, "first").acquire()
                loser = pool.submit(acquire_second)
                while not (loser.done() or shop.query("SELECT 1 FROM pg_locks WHERE NOT granted")):
                    pass  # The second insertion is about to wait for this transaction.
            assert loser.result() is False


def test_database_without_an_encoding(server: Server) -> None:
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute("CREATE DATABASE ascii ENCODING 'SQL_ASCII' TEMPLATE template0")
    url = server.url.replace("/postgres?", "/ascii?")
    create_tables(url)
    with memory_broker() as broker:
        with psycopg.connect(url) as connection, begin_outbox(connection):
            submitted = broker.client.submit("ship")
        Relay(url, broker.client).send()
        assert broker.client.states([submitted.id]) == ["pending"]


@pytest.mark.parametrize("program", ["tq", "django"])
def test_two_phase_commit(shop: Shop, program: str) -> None:
    """PREPARE TRANSACTION fails after NOTIFY, so this also shows that commits take no notification lock."""
    if program == "django":
        assert shop.start("django", "psycopg", "migrate").wait(60) == 0
    else:
        create_tables(shop.url())
    with memory_broker() as broker, psycopg.connect(shop.url()) as connection:
        connection.tpc_begin(shop.name)
        with begin_outbox(connection):
            broker.client.submit("ship")
        connection.tpc_prepare()
        assert Relay(shop.url(), broker.client).send() == 0
        connection.tpc_commit()
        assert Relay(shop.url(), broker.client).send() == 1


def test_commit_sends_and_deletes_the_rows_of_the_default_outbox(shop: Shop) -> None:
    folder = shop.sandbox.folder
    (folder / "settings.py").write_text(SETTINGS.format(name=shop.name, host=shop.server.folder, port=5432))
    environ = {"TQ_BROKERS": shop.broker.address, "DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(folder)}
    subprocess.run([sys.executable, "-c", DEFAULT_OUTBOX], env=environ, check=True, timeout=120)
    with Client(shop.broker.address) as client:
        assert len(client.list(queue=shop.name, limit=200).tasks) == 151
    assert shop.query("SELECT seq FROM tq_outbox") == []
    assert shop.query("SELECT last_value FROM tq_outbox_seq_seq") == [151]
