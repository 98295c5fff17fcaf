"""Real workers with ``--outbox``, and the commands that look into an outbox."""

import json
import re
import socket
import sqlite3
import sys
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event

import psycopg
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually, tq_within
from tests.support.outbox import begin_outbox
from tests.support.postgresql import postgresql
from tq import App, Client
from tq.contrib.outbox import Relay, create_tables, diagnosis
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import TQ_COMMAND

TASKS = """
import multiprocessing, os
from tq import App

app = App()

def write(number):
    with open(os.path.join(os.path.dirname(__file__), "ran"), "a") as file:
        print(number, file=file)

@app.task(name="note")
def note(number: int) -> None:
    write(number)

@app.task(name="meddle")
def meddle(number: int) -> None:
    app.close()
    os.chdir("/")
    child = multiprocessing.get_context("fork").Process(target=write, args=[number])
    child.start()
    child.join()
"""
CELERY = """
import sqlite3
from celery import Celery
from tasks import write
from tq.contrib.outbox import outbox

app = Celery(broker="tq://{address}")

@app.task
def count(number):
    write(number)
    connection = sqlite3.connect("shop.db", timeout=60)
    with connection, outbox(connection):
        connection.execute("BEGIN")
        if number < 3:
            count.delay(number + 1)
    connection.close()
"""
MANAGE = """
import os, sys
from django.core.management import execute_from_command_line
if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    execute_from_command_line(sys.argv)
"""
SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
INSTALLED_APPS = ["tq.contrib.django", "store"]
TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend"}}
"""


@pytest.fixture
def broker(sandbox: Sandbox) -> Broker:
    broker = sandbox.broker()
    broker.start_ready()
    (sandbox.folder / "tasks.py").write_text(TASKS)
    (sandbox.folder / "ran").touch()
    return broker


@pytest.fixture
def client(broker: Broker) -> Iterator[Client]:
    with Client(broker.address) as client:
        yield client


@pytest.fixture
def url(sandbox: Sandbox) -> str:
    url = f"sqlite:///{sandbox.folder}/shop.db"
    create_tables(url)
    return url


@pytest.fixture
def connection(url: str) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(url.removeprefix("sqlite:///"), timeout=60)) as connection:
        yield connection


def commit(connection, client, number, type="note"):
    with begin_outbox(connection):
        submitted = client.submit(type, json.dumps({"number": number}).encode(), content_type="application/json")
    connection.commit()
    return submitted.id


def read_numbers(sandbox):
    return set(map(int, (sandbox.folder / "ran").read_text().split()))


def wait_for(sandbox, number, process):
    eventually(f"task {number} has run", lambda: number in read_numbers(sandbox), process, 90)


def start_worker(sandbox, broker, *arguments, **options):
    worker = sandbox.worker(broker, "tasks", *arguments, path=[sandbox.folder], **options)
    worker.start()
    return worker


def scrape(worker):
    address = re.findall(r"http://\S+/metrics", worker.log.read_text())[-1]
    with urllib.request.urlopen(address, timeout=30) as response:
        families = text_string_to_metric_families(response.read().decode())
        return {family.name: family.samples[0].value for family in families if family.name.startswith("tq_outbox")}


@pytest.mark.timeout(300)
def test_killing_the_sending_worker_under_load_loses_no_committed_task(sandbox, broker, client):
    committed, is_done = [], Event()

    def produce():
        with psycopg.connect(server.url) as connection:
            while not is_done.wait(0.005):
                commit(connection, client, len(committed))
                committed.append(len(committed))
                with begin_outbox(connection):
                    client.submit("note", b'{"number": -1}', content_type="application/json")
                connection.rollback()

    with postgresql() as server, psycopg.connect(server.url, autocommit=True) as observer, ThreadPoolExecutor() as pool:
        create_tables(server.url)
        workers = [start_worker(sandbox, broker, "--outbox", server.url, name=name) for name in "ab"]
        eventually("both workers are connected", lambda: len(client.workers()) == 2, broker, 90)
        load = pool.submit(produce)
        try:
            wait_for(sandbox, 100, broker)
            # The lease holder is frozen until it is caught between marking a batch and deleting it.
            while True:
                [(holder,)] = observer.execute("SELECT holder FROM tq_outbox_relay WHERE id = 1")
                victim, survivor = sorted(workers, key=lambda worker: f"-{worker.pid}-" not in holder)
                victim.pause()
                query = "SELECT 1 FROM tq_outbox, tq_outbox_relay WHERE sent_ms IS NOT NULL AND holder = %s"
                if observer.execute(query, [holder]).fetchone():
                    break
                victim.resume()
                wait_for(sandbox, len(committed), broker)
            victim.kill()
            wait_for(sandbox, len(committed) + 100, survivor)
        finally:
            is_done.set()
        load.result()
        eventually("every task has run", lambda: read_numbers(sandbox) == set(committed), survivor, 120)
        eventually("the outbox is empty", lambda: not observer.execute("TABLE tq_outbox").fetchone(), survivor)
        assert sum(queue.completed + queue.running + queue.pending_total for queue in client.queues()) == len(committed)


@pytest.mark.timeout(300)
def test_database_outage_stops_no_task_and_is_visible_in_the_metrics(sandbox, broker, client):
    with postgresql() as server:
        create_tables(server.url)
        server.stop()
        try:
            environ = {"DATABASE_URL": server.url}
            worker = start_worker(sandbox, broker, "--outbox", "--metrics", "127.0.0.1:0", environ=environ)
            client.submit("note", b'{"number": 1}', content_type="application/json")
            wait_for(sandbox, 1, worker)
            assert scrape(worker) == {"tq_outbox_readable": 0}
        finally:
            server.start()
        with psycopg.connect(server.url) as connection:
            commit(connection, client, 2)
            wait_for(sandbox, 2, worker)
            broker.kill()
            commit(connection, client, 3)
        eventually("the row is counted", lambda: scrape(worker).get("tq_outbox_oldest_row_seconds", 0) > 1, worker, 90)
        assert scrape(worker)["tq_outbox_waiting_rows"] == 1


@pytest.mark.timeout(300)
def test_relay_survives_forks_and_reloads_and_releases_its_lease(sandbox, broker, client, connection):
    worker = start_worker(sandbox, broker, "--outbox", "sqlite:///shop.db", "--reload")
    for number, name in enumerate(["meddle", "note"]):
        commit(connection, client, number, name)
        wait_for(sandbox, number, worker)
    (sandbox.folder / "tasks.py").write_text(TASKS + "# changed\n")
    eventually("the worker restarts", lambda: worker.log.read_text().count("session opened") == 2, worker, 90)
    commit(connection, client, 2)
    wait_for(sandbox, 2, worker)
    assert worker.stop() == 0
    assert connection.execute("SELECT until_ms FROM tq_outbox_relay WHERE id = 1").fetchall() == [(0,)]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("command", "setting", "has_relay"),
    [
        ("manage.py tq_worker", "", True),
        ("manage.py tq_worker", "TQ_OUTBOX = 'default'", True),
        ("manage.py tq_worker", "TQ_OUTBOX = None", False),
        ("manage.py tq_worker --outbox", "TQ_OUTBOX = None", True),
        ("worker manage.py", "", True),
        ("dev manage.py", "", True),
    ],
)
def test_which_django_commands_run_a_relay(command, setting, has_relay, sandbox, broker, connection):
    (sandbox.folder / "settings.py").write_text(SETTINGS + setting)
    (sandbox.folder / "manage.py").write_text(MANAGE)
    (sandbox.folder / "store").mkdir()
    (sandbox.folder / "store" / "__init__.py").touch()
    tasks = TASKS.replace("app = App()", "from tq.contrib.django import app").replace('"ran"', '"..", "ran"')
    (sandbox.folder / "store" / "tasks.py").write_text(tasks)
    listen, metrics, web = (f"127.0.0.1:{port}" for port in find_free_ports(3))
    address, argv = broker.address, command.split()
    if argv[0] == "dev":
        address, argv = listen, [*argv, "--listen", listen, "--metrics", metrics, "--http", web]
    argv = [sys.executable, *argv] if argv[0] == "manage.py" else [*TQ_COMMAND, *argv]
    process = sandbox.process("worker", argv, [sandbox.folder, ROOT], {"TQ_BROKERS": address})
    process.start()
    with Client(address) as client:
        commit(connection, client, 1)
    eventually("the worker starts", lambda: "session opened" in process.log.read_text(), process, 90)
    assert ("outbox relay started" in process.log.read_text()) == has_relay
    if has_relay:
        wait_for(sandbox, 1, process)
    assert process.stop() == 0


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_doctor_and_explain_look_into_the_outbox(kind, broker, client, url, connection, monkeypatch):
    monkeypatch.setattr(diagnosis, "WATCH_S", 0)
    if kind == "sqlite":
        check_diagnosis(broker, client, url, connection)
        return
    with postgresql() as server, psycopg.connect(server.url) as other:
        create_tables(server.url)
        check_diagnosis(broker, client, server.url, other)


def check_diagnosis(broker, client, url, connection):
    def run(*arguments):
        done = tq_within(*arguments, "--outbox", "--output", "json", brokers=broker.address, DATABASE_URL=url)
        return json.loads(done.stdout) if done.stdout else None

    def find_states():
        return [row["state"] for row in run("doctor")["findings"] if row["about"] == "outbox"]

    assert find_states() == ["ok"]
    unknown = "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"
    with App(broker.address) as app, begin_outbox(connection):
        task = app.task(name="note")(lambda number: None)
        ids = [task.submit(1).id, task.task(2).then(task).submit().id, task.options(depends_on=[unknown]).submit(3).id]
    connection.commit()
    assert find_states() == ["wrong"]
    assert [run("explain", id)["facts"]["outbox_row"] for id in [ids[0][:23], *ids]] == [1, 1, 2, 3]
    assert run("explain", unknown) is None
    assert "--outbox" in tq_within("explain", ids[0], brokers=broker.address).stderr
    assert tq_within("explain", ids[0], "--outbox", url, brokers=broker.address).returncode == 0
    Relay(url, client).send()
    assert find_states() == ["ok", "wrong"]
    assert run("explain", ids[0])["facts"]["state"] == "pending"
    assert run("explain", ids[2])["facts"]["is_rejected"]


@pytest.mark.timeout(300)
def test_celery_worker_relays_what_its_forked_children_commit(sandbox, broker, url):
    (sandbox.folder / "shop.py").write_text(CELERY.format(address=broker.address))
    worker = sandbox.worker(broker, "shop", "--celery", "-c", "2", "--outbox", url, path=[sandbox.folder])
    worker.start()
    sandbox.process("submit", [sys.executable, "-c", "import shop; shop.count.run(0)"], [sandbox.folder]).start()
    wait_for(sandbox, 3, worker)
    assert worker.stop() == 0


@pytest.mark.timeout(300)
def test_database_that_never_responds_delays_neither_tasks_nor_the_exit(sandbox, broker, client):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql://shop:Tr0ub4dor@127.0.0.1:{silent.getsockname()[1]}/shop?connect_timeout=600"
        worker = start_worker(sandbox, broker, "--outbox", url)
        client.submit("note", b'{"number": 1}', content_type="application/json")
        wait_for(sandbox, 1, worker)
        assert worker.stop() == 0
    assert "Tr0ub4dor" not in worker.log.read_text()
