"""Real workers with ``--burst``. ``tests/unit/worker/session/test_burst.py`` has the table of cases."""

import json
import sqlite3
import sys
from contextlib import closing
from typing import Any

import pytest

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, tq
from tests.support.outbox import begin_outbox
from tq import Client
from tq.contrib.outbox import create_tables

JOBS = """
from tq import App
app = App(include=["counting"])
"""
COUNTING = """
import sqlite3
from contextlib import closing
from jobs import app
from tq import group
from tq.contrib.outbox import outbox

@app.task(name="add")
def add(number: int) -> int:
    return number + 1

@app.task(executor="process")
def total(numbers: list[int]) -> int:
    return sum(numbers)

@app.task(name="fan_out")
def fan_out(number: int) -> int:
    return group(add.task(0) for _ in range(number)).then(total).then(add)

@app.cron("0 0 1 1 *")
@app.task
def yearly() -> None: ...

@app.task(name="count_down")
def count_down(number: int) -> None:
    with closing(sqlite3.connect("shop.db", timeout=60)) as connection, connection, outbox(connection):
        connection.execute("BEGIN")
        if number:
            count_down.submit(number - 1)
"""
SETTINGS = """
DEBUG = True
INSTALLED_APPS = ["tq.contrib.django", "store"]
TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend"}}
"""
DJANGO_TASKS = """
from tq.contrib.django import app

@app.task(name="add")
def add(number: int) -> int:
    return number + 1
"""


@pytest.fixture(autouse=True)
def _project(sandbox: Sandbox) -> None:
    (sandbox.folder / "jobs.py").write_text(JOBS)
    (sandbox.folder / "counting.py").write_text(COUNTING)


@pytest.fixture
def broker(sandbox: Sandbox) -> Broker:
    broker = sandbox.broker()
    broker.start_ready()
    return broker


def submit(client: Client, type_: str, number: int, **options: Any) -> str:
    return client.submit(type_, json.dumps({"number": number}).encode(), content_type="application/json", **options).id


def run_burst(sandbox: Sandbox, brokers: str, *arguments: str) -> dict[str, Any]:
    """Run a worker until it exits with 0, and return the fields of its summary."""
    worker = sandbox.worker(brokers, "jobs", "--burst", "--log-format", "json", *arguments)
    worker.start()
    assert worker.wait(120) == 0
    (summary,) = [json.loads(line) for line in worker.log.read_text().splitlines() if "burst finished" in line]
    return dict(summary)


def test_burst_finishes_a_workflow_on_three_nodes(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(3)
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_ready()
    addresses = ",".join(node.address for node in nodes)
    with Client(addresses) as client:
        id = submit(client, "fan_out", 30)
        submit(client, "add", 0, delay=3_600)
        follower = next(node for node in nodes if not node.is_leader())
        assert run_burst(sandbox, follower.address, "--max-tasks", "20")["delayed"] == 1
        assert client.get(id, linearizable=True).result == b"31"
        assert [schedule.type for schedule in client.crons()] == ["counting.yearly"]
        assert client.workers() == []


def test_burst_relays_the_rows_that_its_tasks_write(sandbox: Sandbox, broker: Broker) -> None:
    url = f"sqlite:///{sandbox.folder}/shop.db"
    create_tables(url)
    with Client(broker.address) as client, closing(sqlite3.connect(sandbox.folder / "shop.db")) as connection:
        client.set_queue("default", max_length=1)
        client.set_queue("unserved", max_length=1)
        with connection, begin_outbox(connection):
            for queue in ("unserved", "default") * 2:
                submit(client, "count_down", 2, queue=queue)
        assert run_burst(sandbox, broker.address, "--outbox", url)["in_outbox"] == 1
        assert len(client.list(state="completed").tasks) == 6


def test_django_burst_does_not_reload_by_default(sandbox: Sandbox, broker: Broker) -> None:
    (sandbox.folder / "settings.py").write_text(SETTINGS)
    (sandbox.folder / "store").mkdir()
    (sandbox.folder / "store" / "__init__.py").touch()
    (sandbox.folder / "store" / "tasks.py").write_text(DJANGO_TASKS)
    argv = [sys.executable, "-m", "django", "tq_worker", "--settings", "settings", "--burst"]
    worker = sandbox.process("worker", argv, [ROOT], {"TQ_BROKERS": broker.address})
    with Client(broker.address) as client:
        id = submit(client, "add", 1)
        worker.start()
        assert worker.wait(120) == 0
        assert client.get(id).result == b"2"


def test_burst_with_reload_is_rejected(sandbox: Sandbox) -> None:
    result = tq("worker", "jobs", "--burst", "--reload", brokers="127.0.0.1:1", cwd=sandbox.folder)
    assert (result.returncode, "--burst" in result.stderr) == (2, True)
