"""Everything that Django keeps per thread, context or process, in each place where a real worker runs code."""

import json
import sys

import pytest

from tests.integration.cluster.processes import ROOT, Sandbox, eventually
from tests.support.postgresql import postgresql
from tq import Client, Retry

APPS = ["tq.contrib.django", "store"]
TASKS = """
import asyncio, uuid
from contextlib import suppress
from asgiref.sync import sync_to_async
from django import urls
from django.core.cache import caches
from django.db import Error, connection
from django.template.loader import render_to_string
from django.utils import timezone, translation
from tq import Retry, step
from tq.app.streams import CURRENT_TRY
from tq.contrib.django import app
from django.tasks import default_task_backend

RETRY = Retry(max_attempts=2, backoff_base=0.01)

def activate(language):
    assert caches["default"].key_prefix == ""
    caches["default"].key_prefix = "tenant"
    translation.activate(language) if language else translation.deactivate_all()
    timezone.activate("Asia/Tokyo")
    urls.set_urlconf("tenant")
    urls.set_script_prefix("/tenant/")

def read() -> dict:
    connection.cursor().execute("SELECT 1")
    assert default_task_backend.app is app
    active = translation.get_language(), timezone.get_current_timezone_name(), \
urls.get_urlconf(), urls.get_script_prefix()
    return {"active": list(active), "cache": vars(caches["default"]).setdefault("mark", uuid.uuid4().hex)}

def disconnect():
    connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")

def read_in_second_try() -> dict:
    return read() if CURRENT_TRY.get() else disconnect()

def observe(language: str | None) -> list[dict]:
    seen = [read()]
    activate(language)
    with suppress(Error):
        disconnect()
    seen.append(step(read)())
    seen.append(step(read_in_second_try, name="retried", retry=RETRY)())
    seen.append(step(read_in_second_try, name="timed", retry=RETRY, timeout=60)())
    return seen

for executor in ("thread", "process"):
    app.durable_task(name=executor, executor=executor)(observe)

@step
async def aread() -> dict:
    return await sync_to_async(read)()

@step(retry=RETRY, timeout=60)
async def aread_in_second_try() -> dict:
    return await sync_to_async(read_in_second_try)()

@app.durable_task(name="coroutine", runtime="asyncio")
async def aobserve(language: str | None) -> list[dict]:
    seen = await asyncio.gather(sync_to_async(read)())
    activate(language)
    with suppress(Error):
        await sync_to_async(disconnect)()
    timed = sync_to_async(step(read_in_second_try, name="timed", retry=RETRY, timeout=60))
    return [*seen, await aread(), await aread_in_second_try(), await timed()]

def render() -> str:
    return str.strip(render_to_string("mail.txt"))

for executor in ("thread", "process"):
    app.task(name=f"render-{executor}", executor=executor)(render)
"""
STREAMING = """
from django.db import connection
from tq import App, Retry, step
from tq.app.streams import CURRENT_TRY
from tq.testing import inline

app = App()

@step(retry=Retry(max_attempts=2, backoff_base=0.01))
def send(row: str) -> int:
    if not CURRENT_TRY.get():
        raise ConnectionError
    return 1

@app.durable_task(retry=Retry(max_attempts=1))
def export() -> int:
    with connection.cursor() as cursor:
        sent = [send(str(row)) for row in cursor.stream("SELECT generate_series(1, 2)")]
        with cursor.copy("COPY (SELECT generate_series(3, 4)) TO STDOUT") as copy:
            sent += [send(str(row)) for row in copy.rows()]
            sent.append(send("after the last row"))
        cursor.execute("LISTEN events; NOTIFY events")
        sent += [send(event.channel) for event in connection.connection.notifies(stop_after=1)]
    return sum(sent)

with inline(app):
    assert export.submit().result() == 6
"""
RELAY = """
from django.db import connection
from tq.contrib.django.outbox_relay import DjangoDatabase

connection.settings_dict["OPTIONS"]["pool"] = True
database = DjangoDatabase()
for _ in range(2):
    assert database.run("SELECT 1") == [(1,)]
    database.close()
assert not connection._connection_pools
assert connection.settings_dict["OPTIONS"] == {"pool": True}
"""


@pytest.fixture
def server(sandbox: Sandbox):
    with postgresql() as server:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "tq", "HOST": server.folder}
        settings = {
            "DEBUG": True,
            "INSTALLED_APPS": APPS,
            "DATABASES": {"default": database},
            "TASKS": {"default": {"BACKEND": "tq.contrib.django.TqBackend"}},
            "TEMPLATES": [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}],
            "TIME_ZONE": "UTC",
            "FORCE_SCRIPT_NAME": "/shop",
            "TQ_OUTBOX": "default",
        }
        (sandbox.folder / "store/templates").mkdir(parents=True)
        files = {"store/__init__.py": "", "store/tasks.py": TASKS, "store/templates/mail.txt": "old"}
        for name, text in (files | {"settings.py": f"globals().update({settings})"}).items():
            (sandbox.folder / name).write_text(text)
        yield server


def manage(sandbox: Sandbox, *arguments: str, brokers: str = "127.0.0.1:1"):
    argv = [sys.executable, "-m", "django", *arguments, "--settings", "settings"]
    process = sandbox.process(arguments[0], argv, [sandbox.folder, ROOT], {"TQ_BROKERS": brokers})
    process.start()
    return process


def run(client: Client, type: str, **arguments):
    payload, retry = json.dumps(arguments).encode(), Retry(max_attempts=1)
    info = client.wait(client.submit(type, payload, content_type="application/json", retry=retry).id, timeout=120)
    assert info.state == "completed", info.error
    return json.loads(info.result)


@pytest.mark.timeout(300)
def test_development_worker(sandbox: Sandbox, server) -> None:
    assert manage(sandbox, "migrate").wait(120) == 0
    broker = sandbox.broker()
    broker.start_ready()
    worker = manage(sandbox, "tq_worker", "-c", "1", brokers=broker.address)
    with Client(broker.address) as client:
        for place in ("thread", "process", "coroutine"):
            caches = set()
            for language in ("ja", None, "de"):
                start, *steps = run(client, place, language=language)
                assert start["active"] == ["en-us", "UTC", None, "/" if place == "thread" else "/shop/"], place
                assert [each["active"] for each in steps] == [[language, "Asia/Tokyo", "tenant", "/tenant/"]] * 3, place
                caches |= {each["cache"] for each in (start, *steps)}
            assert len(caches) <= 2, place  # The slot has one, and the step's thread has another.

        def render() -> set[str]:
            return {run(client, "render-thread"), run(client, "render-process")}

        assert render() == {"old"}
        (sandbox.folder / "store/templates/mail.txt").write_text("new")
        eventually("the edited template is used", lambda: render() == {"new"}, worker, 120)
        assert worker.log.read_text().count("worker started") == 1


def test_relay_opens_no_pool_that_a_fork_could_inherit(sandbox: Sandbox, server) -> None:
    shell = manage(sandbox, "shell", "-c", RELAY)
    assert shell.wait(120) == 0, shell.log.read_text()


def test_retry_of_a_step_leaves_a_streaming_connection_alone(sandbox: Sandbox, server) -> None:
    (sandbox.folder / "streaming.py").write_text(STREAMING)
    shell = manage(sandbox, "shell", "-c", "import streaming")
    assert shell.wait(120) == 0, shell.log.read_text()
