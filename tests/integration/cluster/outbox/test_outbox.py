"""The outbox on real databases.

Even if relays and brokers are killed, each committed row must produce exactly one task, and other rows none.
"""

import asyncio
import json
import random
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import psycopg
import pytest
import sqlalchemy
from celery import Celery
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually
from tests.support.outbox import begin_outbox
from tests.support.postgresql import Server, postgresql
from tq import App, Client, InvalidState, PermissionDenied
from tq.auth import api_keys
from tq.contrib.outbox import Relay, create_tables, outbox
from tq.contrib.outbox import admin as outbox_admin
from tq.contrib.outbox.tables import open_database
from tq.devserver.processes import TQ_COMMAND, Process
from tq.system import RealRandom

app = App()


@app.task(queue="shop")
def charge(order: int) -> None: ...


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with postgresql() as server:
        yield server


@pytest.fixture(params=["postgresql", "sqlite"])
def url(request: pytest.FixtureRequest, sandbox: Sandbox) -> Iterator[str]:
    """The URL of an empty database with the outbox tables and a table of orders."""
    database_url = f"sqlite:///{sandbox.folder}/shop.db"
    if request.param == "postgresql":
        database_url = request.getfixturevalue("server").url
    create_tables(database_url)
    with closing(connect(database_url)) as connection:
        connection.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY)")
        connection.commit()
    yield database_url
    if request.param == "postgresql":
        with connect(database_url) as connection:
            connection.execute("DROP TABLE orders, tq_outbox, tq_outbox_relay")


def connect(url: str) -> Any:
    if url.startswith("sqlite"):
        return sqlite3.connect(url.removeprefix("sqlite:///"), timeout=60)
    return psycopg.connect(url)


def place_order(connection: Any, number: int) -> None:
    connection.execute(f"INSERT INTO orders VALUES ({number})")
    with begin_outbox(connection):
        charge.submit(number)


def order_ids(url: str) -> list[int]:
    connection = connect(url)
    try:
        return [row[0] for row in connection.execute("SELECT id FROM orders ORDER BY id").fetchall()]
    finally:
        connection.close()


def count_waiting(url: str) -> int:
    connection = connect(url)
    try:
        count: int = connection.execute("SELECT COUNT(*) FROM tq_outbox").fetchone()[0]
        return count
    finally:
        connection.close()


def charged_orders(broker: Broker) -> list[int]:
    with Client(broker.address) as client:
        return sorted(
            json.loads(client.get(task.id, parts=1).payload or b"")["order"] for task in client.list_all(queue="shop")
        )


def make_relay(sandbox: Sandbox, url: str, broker: Broker, number: int) -> Process:
    return sandbox.process(f"relay-{number}", [*TQ_COMMAND, "outbox", url, "--brokers", broker.address], [ROOT])


@pytest.mark.timeout(600)
def test_relay_can_be_killed_at_each_step(sandbox: Sandbox, url: str) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    number = 0
    connection = connect(url)
    argv = [sys.executable, "-m", "tests.integration.cluster.outbox.crashing_relay", url, broker.address]
    with subprocess.Popen(argv, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as relays:
        assert relays.stdin is not None
        assert relays.stdout is not None
        for step in range(1, 100):
            for _ in range(3):
                number += 1
                place_order(connection, number)
            connection.commit()
            print(step, file=relays.stdin, flush=True)
            code = int(relays.stdout.readline())
            if code == 0:
                break
            assert code == -signal.SIGKILL
            connection.execute("UPDATE tq_outbox_relay SET until_ms = 0")  # Expire the killed relay's lease.
            connection.commit()
        relays.stdin.close()
    connection.close()
    assert code == 0
    assert step > 10
    assert count_waiting(url) == 0
    assert charged_orders(broker) == order_ids(url) == list(range(1, number + 1))


@pytest.mark.timeout(600)
def test_ten_relays_survive_broker_and_relay_kills(sandbox: Sandbox, url: str) -> None:
    """Three threads place orders throughout. Some orders are rolled back, either fully or to a savepoint."""
    broker = sandbox.broker()
    broker.start_ready()
    relays = [make_relay(sandbox, url, broker, number) for number in range(10)]
    for process in relays:
        process.start()
    rng = random.Random(5)
    failed: list[BaseException] = []

    def shop(first: int) -> None:
        thread_rng = random.Random(first)
        connection = connect(url)
        try:
            for number in range(first, first + 400):
                place_order(connection, number)
                if thread_rng.random() < 0.3:
                    connection.execute("SAVEPOINT more")
                    place_order(connection, number + 1_000_000)
                    connection.execute(f"{thread_rng.choice(['RELEASE', 'ROLLBACK TO'])} SAVEPOINT more")
                if thread_rng.random() < 0.2:
                    connection.rollback()
                else:
                    connection.commit()
        except BaseException as error:
            failed.append(error)
            raise
        finally:
            connection.close()

    shops = [threading.Thread(target=shop, args=(first,)) for first in (1_000, 2_000, 3_000)]
    for thread in shops:
        thread.start()
    for turn in range(4):
        process = rng.choice(relays)
        process.kill()
        process.start()
        if turn % 2:
            broker.kill()
            broker.start_ready()
    for thread in shops:
        thread.join()
    assert not failed
    eventually("the outbox is empty", lambda: count_waiting(url) == 0, broker, 120)
    for process in relays:
        process.stop()
    assert charged_orders(broker) == order_ids(url)
    assert len(order_ids(url)) > 800


def test_outbox_accepts_each_connection_type(sandbox: Sandbox, server: Server) -> None:
    """PostgreSQL is polled frequently even if ``every`` is an hour."""
    create_tables(server.url)
    broker = sandbox.broker()
    broker.start_ready()
    engine = sqlalchemy.create_engine(server.url.replace("postgresql:", "postgresql+psycopg:"))
    aengine = create_async_engine(engine.url)

    def submit_blocking(session: Session) -> None:
        with outbox(session):
            charge.submit(9)

    async def submit_async() -> None:
        async with await psycopg.AsyncConnection.connect(server.url) as connection:
            await connection.execute("SELECT 1")
            with outbox(connection):
                await charge.asubmit(4)
                with pytest.raises(InvalidState, match=r"await task\.asubmit"):
                    charge.submit(5)
        async with AsyncSession(aengine) as session, session.begin():
            with outbox(session):
                await charge.asubmit_many([(6,), (7,)])
            await session.run_sync(submit_blocking)
        async with aengine.begin() as connection:
            with outbox(connection):
                await charge.asubmit(8)
        await aengine.dispose()

    with Client(broker.address) as client, Relay(server.url, client, every=3_600):
        with psycopg.connect(server.url) as connection, begin_outbox(connection):
            charge.submit(1)
        with Session(engine) as session, session.begin(), outbox(session):
            charge.submit(2)
        with engine.begin() as connection, outbox(connection):
            charge.submit(3)
        engine.dispose()
        asyncio.run(submit_async())
        eventually("the outbox is empty", lambda: count_waiting(server.url) == 0, broker)
    assert charged_orders(broker) == [1, 2, 3, 4, 6, 7, 8, 9]


def test_rows_stay_if_the_key_lacks_permission(sandbox: Sandbox) -> None:
    """Rows for a forbidden queue are kept with their error. If the key cannot submit at all, all rows wait."""
    url = f"sqlite:///{sandbox.folder}/keys.db"
    create_tables(url)
    secret = api_keys.new(RealRandom()).text
    file = sandbox.folder / "admin.key"
    file.touch(0o600)
    file.write_text(secret)
    broker = sandbox.broker({"auth": {"required": True, "admin_key_file": str(file)}})
    broker.start_ready()
    with Client(broker.address, api_key=secret) as admin:
        connection = connect(url)
        with begin_outbox(connection):
            charge.submit(1)
            charge.options(queue="salaries").submit(2)
            charge.task(3).then(charge.options(queue="salaries").task(3)).submit()
            charge.submit(4)
        connection.commit()
        connection.close()
        reader = admin.create_key("reader", ["read"])
        with Client(broker.address, api_key=reader.key) as client, pytest.raises(PermissionDenied):
            Relay(url, client).send()
        assert outbox_admin.read_status(open_database(url)).waiting == 4
        shop = admin.create_key("shop", ["submit"], queues=["shop"])
        with Client(broker.address, api_key=shop.key) as client:
            Relay(url, client).send()
        report = outbox_admin.read_status(open_database(url))
        assert (report.waiting, [row.error.partition(":")[0] for row in report.rows]) == (0, ["PERMISSION_DENIED"] * 2)
        assert outbox_admin.retry(open_database(url), outbox_admin.ALL) == 2
        assert Relay(url, admin).send() == 2
        assert len(admin.list().tasks) == 5


def test_celery_calls_are_stored_without_contacting_a_broker(sandbox: Sandbox) -> None:
    url = f"sqlite:///{sandbox.folder}/celery.db"
    create_tables(url)
    broker = sandbox.broker()
    celery = Celery("shop", broker=f"tq://{broker.address}", set_as_current=False)

    @celery.task
    def add(x: int, y: int) -> int:
        return x + y

    connection = connect(url)
    with begin_outbox(connection):
        add.delay(1, 2)
        connection.rollback()
        result = add.delay(3, 4)
        connection.commit()
    connection.close()
    broker.start_ready()
    with Client(broker.address) as client:
        assert client.list().tasks == []
        Relay(url, client).send()
        assert [task.id for task in client.list().tasks] == [result.id]


SETTINGS = """
DATABASES = {{"default": {{"ENGINE": "django.db.backends.postgresql", \
"NAME": "django", "USER": "tq", "HOST": "{host}"}}}}
INSTALLED_APPS = ["tq.contrib.django"]
TQ_OUTBOX = "default"
"""
SHOP = """
import django
django.setup()
from django.db import transaction
from tests.integration.cluster.outbox.test_outbox import charge
with transaction.atomic():
    charge.submit(1)
"""


def test_django_on_postgresql(sandbox: Sandbox, server: Server) -> None:
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute("CREATE DATABASE django")
    (sandbox.folder / "settings.py").write_text(SETTINGS.format(host=server.folder))
    broker = sandbox.broker()
    broker.start_ready()
    environ = {"TQ_BROKERS": broker.address, "DJANGO_SETTINGS_MODULE": "settings"}

    def process(name: str, *arguments: str) -> Process:
        started = sandbox.process(name, [sys.executable, *arguments], [sandbox.folder, ROOT], environ)
        started.start()
        return started

    assert process("migrate", "-m", "django", "migrate").wait(60) == 0
    relay = process("relay", "-m", "django", "tq_outbox")
    assert process("shop", "-c", SHOP).wait(60) == 0
    eventually("the task is submitted", lambda: charged_orders(broker) == [1], relay)
    assert relay.stop() == 0
