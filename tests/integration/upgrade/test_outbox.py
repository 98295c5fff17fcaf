"""The outbox tables and rows of 0.3.0 are delivered without a migration, and the previous release shares them."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from tests.integration.cluster.processes import Sandbox
from tests.integration.upgrade.released import PREVIOUS, ROOT, unpack
from tests.support.postgresql import Server, postgresql
from tq import Client
from tq.contrib.outbox.postgresql import DROP_TRIGGER

PROGRAM = """
import sqlite3, sys
import psycopg
from tq import App, group
from tq.contrib.outbox import Relay, create_tables, outbox

url, brokers, *steps = sys.argv[1:]
app = App(brokers=brokers)

@app.task(name="double")
def double(number: int) -> int: ...

@app.task(name="total")
def total(numbers: list[int]) -> int: ...

for step in steps:
    if step == "create":
        create_tables(url)
    elif step == "write":
        connection = sqlite3.connect(url.removeprefix("sqlite:///")) if "sqlite:" in url else psycopg.connect(url)
        with connection, outbox(connection):
            connection.execute("BEGIN")
            print(double.submit(1).id)
            print(double.options(delay=3600).submit(2).id)
            print(group(double.task(number) for number in range(2)).then(total).submit().id)
    else:
        assert Relay(url, app).send() == 3
"""
SETTINGS = """
DATABASES = {{"default": {{"ENGINE": "django.db.backends.postgresql", "NAME": "django", "USER": "tq", "HOST": "{}"}}}}
INSTALLED_APPS = ["tq.contrib.django"]
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(tmp_path_factory.mktemp("outbox"), "440c2742")


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with postgresql() as server:
        yield server


def python(code: Path, folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environ = {"PYTHONPATH": f"{code}:{folder}", "DJANGO_SETTINGS_MODULE": "settings"}
    process = subprocess.run(
        [sys.executable, "-P", *arguments], env=environ, capture_output=True, text=True, timeout=120, check=False
    )
    assert process.returncode == 0, process.stderr
    return process


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_stored_rows_are_delivered(request: pytest.FixtureRequest, sandbox: Sandbox, released: Path, kind: str) -> None:
    url = f"sqlite:///{sandbox.folder}/shop.db" if kind == "sqlite" else request.getfixturevalue("server").url
    broker = sandbox.broker()

    def run(code: Path, *steps: str) -> list[str]:
        return python(code, sandbox.folder, "-c", PROGRAM, url, broker.address, *steps).stdout.split()

    ids = run(released, "create", "write")
    broker.start_ready()
    ids += run(ROOT, "create", "send", "write")
    if kind == "postgresql":
        with psycopg.connect(url) as connection:
            connection.execute(DROP_TRIGGER)  # Relays must also work after the optional migration.
    ids += run(unpack(sandbox.folder / "previous", PREVIOUS.commit), "send", "write")
    run(ROOT, "send")
    with Client(broker.address) as client:
        assert [client.get(id).type for id in ids] == ["double", "double", "total"] * 3
        assert len(client.list().tasks) == 15


def test_the_django_migration_drops_the_trigger(tmp_path: Path, released: Path, server: Server) -> None:
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute("CREATE DATABASE django")
    (tmp_path / "settings.py").write_text(SETTINGS.format(server.folder))
    triggers = []
    for code in (released, ROOT):
        python(code, tmp_path, "-m", "django", "migrate")
        with psycopg.connect(server.url, dbname="django") as connection:
            triggers.append(connection.execute("SELECT tgname FROM pg_trigger WHERE NOT tgisinternal").fetchall())
    assert triggers == [[("tq_outbox_notify",)], []]
