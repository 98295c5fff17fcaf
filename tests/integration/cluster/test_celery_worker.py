"""Celery's worker on tq as its own documentation has it: its queues, what it tells of itself, its end."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from amqp.exceptions import NotFound
from celery import Celery
from kombu import Queue

from tests.integration.cluster.processes import ROOT, SHORT_LEASES, Broker, Process, ProcessFailed, Sandbox, eventually
from tests.integration.cluster.test_celery_transport import ready
from tq import Client
from tq.auth import api_keys
from tq.system import RealRandom

MODULE = "tests.integration.cluster.celery_site"
MAIN = [
    "celeryd_init", "worker_init", "after_setup_logger", "after_setup_task_logger", "celeryd_after_setup", "worker_ready",
    "worker_shutting_down", "worker_shutdown",
]  # fmt: skip
"""Signals of a worker's main process."""
SOON = 15.0
"""Seconds for what takes moments, on a busy machine. A claim waits for 30 s."""


@pytest.fixture
def app(shared_broker: Broker) -> Iterator[Celery]:
    url = f"tq://{shared_broker.address}"
    with Celery("caller", broker=url, backend=url, set_as_current=False) as app:
        yield app


def worker_of(ground: Sandbox, broker: Broker, *arguments: str, name: str = "celery") -> Process:
    argv = [sys.executable, "-m", "celery", "-A", MODULE, "worker", "-l", "INFO", "-n", f"{name}@here", *arguments]
    return ground.process(name, argv, [ROOT], {"BROKER_URL": f"tq://{broker.address}"})


def celery(*arguments: str, environ: Mapping[str, str], timeout: float = 60) -> subprocess.CompletedProcess[str]:
    """One run of its command line."""
    argv = [sys.executable, "-m", "celery", "-A", MODULE, *arguments]
    return subprocess.run(
        argv, cwd=ROOT, env={**os.environ, **environ}, capture_output=True, text=True, timeout=timeout, check=False
    )


def test_all_queues_are_served_from_the_start(
    app: Celery, ground: Sandbox, shared_broker: Broker, client: Client
) -> None:
    """Kombu names one after the other, and the worker finds nothing in the first one."""
    ready(worker_of(ground, shared_broker, "-c", "1", "-P", "threads", "-Q", "first,second,third", name="queues"))
    here = {"destination": ["queues@here"], "reply": True, "timeout": SOON}
    for queue in ("third", "added"):
        if queue == "added":
            app.control.add_consumer(queue, **here)
        sent = app.send_task(f"{MODULE}.add", (1, 1), queue=queue)
        assert client.wait(sent.id, timeout=SOON).state == "completed"
    app.control.cancel_consumer("added", **here)
    left = app.send_task(f"{MODULE}.add", (1, 1), queue="added")
    after = app.send_task(f"{MODULE}.add", (1, 1), queue="first")
    assert client.wait(after.id, timeout=SOON).state == "completed"
    assert client.get(left.id).state == "pending"


def test_a_task_that_lets_no_other_run_keeps_its_lease(
    app: Celery, ground: Sandbox, shared_broker: Broker, client: Client, tmp_path: Path
) -> None:
    """Under gevent heartbeats are green, too. The lease lasts for 1.5 s."""
    ready(worker_of(ground, shared_broker, "-P", "gevent", "-c", "4", "-Q", "green"))
    runs = tmp_path / "runs"
    held = app.send_task(f"{MODULE}.hold", (6, str(runs)), queue="green")
    assert client.wait(held.id, timeout=30).state == "completed"
    assert runs.read_text() == "begun\n"
    assert client.get(held.id).crashes == 0


BROADCAST = f"from {MODULE} import reload_cache; reload_cache.delay()"


def test_queues_of_the_user_guide(app: Celery, ground: Sandbox, shared_broker: Broker, client: Client) -> None:
    """A Broadcast reaches all workers, though who sends has declared nothing. Others share what they take."""
    workers = [ready(worker_of(ground, shared_broker, "-P", "solo", name=name)) for name in ("one", "two")]
    environ = {**os.environ, "BROKER_URL": f"tq://{shared_broker.address}"}
    subprocess.run([sys.executable, "-c", BROADCAST], cwd=ROOT, env=environ, check=True, timeout=60)
    for worker in workers:
        eventually("it hears it", lambda worker=worker: "the cache is loaded again" in worker.log.read_text(), worker)
    sent = [
        app.send_task(f"{MODULE}.add", (1, 1), queue="passing"),
        app.send_task(f"{MODULE}.add", (1, 1), exchange="news", routing_key="all", exchange_type="fanout"),
    ]
    assert [result.get(timeout=SOON) for result in sent] == [2, 2]
    assert [client.wait(result.id, timeout=SOON).state for result in sent] == ["completed"] * 2


def test_what_is_said_of_a_queue(app: Celery, client: Client, caplog: pytest.LogCaptureFixture) -> None:
    app.conf.task_queues = [Queue("limited", message_ttl=0.1, max_length=2)]
    late, waits = (app.send_task(f"{MODULE}.add", (1, 1), queue="limited", countdown=n) for n in (0, 3600))
    assert client.wait(late.id, timeout=SOON).state == "expired"
    assert client.get(waits.id).state == "scheduled", "a countdown is no time in a queue"
    assert "ignores the argument x-max-length of queue limited" in caplog.text


def test_monitors_leave_no_queue(app: Celery, client: Client) -> None:
    """Though theirs is to be durable."""
    app.conf.update(event_queue_durable=True, event_queue_exclusive=False)
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": lambda _event: None})
        with pytest.raises(TimeoutError):
            receiver.capture(limit=1, timeout=0.1, wakeup=False)
        with app.events.Dispatcher(app.connection_for_write()) as events:
            events.send("worker-heartbeat")
    assert not [queue.name for queue in client.queues() if "celeryev" in queue.name]


@pytest.mark.parametrize(("serializer", "retries"), [("json", 20), ("yaml", 0), ("pickle", 0)])
def test_what_is_revoked_is_cancelled(app: Celery, client: Client, serializer: str, retries: int) -> None:
    app.conf.update(task_serializer=serializer, accept_content=[serializer])
    sent = app.send_task(f"{MODULE}.add", (1, 1), countdown=3600, retries=retries)
    sent.revoke()
    assert [run.state for run in client.list(id_prefix=sent.id[:32]).tasks] == ["cancelled"]


def test_the_length_of_a_queue(app: Celery) -> None:
    for number in range(3):
        app.send_task(f"{MODULE}.add", (number, 1), queue="long")
    with app.connection_for_write() as connection:
        channel = connection.default_channel
        assert channel.queue_declare("long", durable=True).message_count == 3
        assert channel.queue_declare("long", passive=True).message_count == 3
        with pytest.raises(NotFound, match="no queue 'unheard-of'") as missing:
            channel.queue_declare("unheard-of", passive=True)
        assert missing.value.code == 404


@pytest.mark.parametrize("place", ["url", "options", "url of a key that is bound to queues"])
def test_a_key_of_a_worker_is_enough_for_probes_and_is_not_told(ground: Sandbox, place: str) -> None:
    admin = api_keys.new(RealRandom()).text
    file = ground.folder / "admin.key"
    file.write_text(admin + "\n")
    file.chmod(0o600)
    broker = ground.broker({**SHORT_LEASES, "auth": {"required": "true", "admin_key_file": str(file)}})
    broker.start_ready()
    with Client(broker.address, api_key=admin) as chief:
        queues = ("celery*", "reply.celery*") if "queues" in place else ()
        key = chief.create_key("worker", role="worker", queues=queues).key
    environ = {"BROKER_URL": f"tq://:{key}@{broker.address},{broker.address}"}
    if place == "options":
        environ = {"BROKER_URL": f"tq://{broker.address}", "BROKER_KEY": key}
    worker = worker_of(ground, broker, "-c", "1", "-P", "threads", "-Q", "celery")
    worker.environ.update(environ)
    ready(worker)
    for words in (["status"], ["inspect", "ping", "-d", "celery@here"], ["inspect", "stats", "--json"], ["report"]):
        ran = celery(*words, environ=environ)
        assert (ran.returncode, key in ran.stdout + ran.stderr) == (0, False), (words, ran.stdout, ran.stderr)
        if "--json" in words:
            assert json.loads(ran.stdout)["celery@here"]["broker"]["transport"] == "tq"
    assert key not in worker.log.read_text()


AWAY = f"""
from {MODULE} import add, app
sent = add.delay(1, 1)
print("sent", flush=True)
input()
said = []
for ask in (lambda: add.delay(1, 1), lambda: sent.state, lambda: app.control.ping(), sent.revoke,
            lambda: app.connection().ensure_connection(timeout=0.1)):
    try:
        ask()
    except Exception as error:
        said.append(type(error).__name__)
print(*said)
"""


def test_who_asks_brokers_that_are_away_is_told_at_once(ground: Sandbox) -> None:
    """A web request cannot wait for them; and an idle worker can be stopped."""
    broker = ground.broker(SHORT_LEASES)
    broker.start_ready()
    worker = ready(worker_of(ground, broker, "-c", "1", "-Q", "a,b"))
    environ = {**os.environ, "BROKER_URL": f"tq://{broker.address}"}
    argv = [sys.executable, "-c", AWAY]
    with subprocess.Popen(argv, cwd=ROOT, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as web:
        assert web.stdout is not None
        assert web.stdout.readline() == "sent\n"
        broker.kill()
        said, _ = web.communicate("\n", timeout=SOON)
    assert said.split() == ["OperationalError", "BrokerUnavailable", *["OperationalError"] * 3]
    assert worker.stop(SOON) == 0


def test_a_task_waits_for_brokers(ground: Sandbox, tmp_path: Path) -> None:
    """What it sends is not lost while they are started again, though a web request would not wait so long."""
    broker = ground.broker(SHORT_LEASES)
    broker.start_ready()
    worker = ready(worker_of(ground, broker, "-c", "1", "-P", "threads"))
    url = f"tq://{broker.address}"
    with Celery("caller", broker=url, backend=url, set_as_current=False) as app:
        sent = app.send_task(f"{MODULE}.send", (str(tmp_path / "begun"), str(tmp_path / "word")))
        eventually("it has begun", (tmp_path / "begun").exists, worker)
        broker.kill()
        (tmp_path / "word").touch()
        with pytest.raises(ProcessFailed):
            worker.wait(10)  # longer than kombu's tries take together
        broker.start_ready()
        assert app.AsyncResult(sent.get(timeout=30)).get(timeout=30) == 5


@pytest.mark.parametrize("kind", ["celery", "tq"])
def test_the_life_of_a_worker(kind: str, ground: Sandbox, shared_broker: Broker, app: Celery, tmp_path: Path) -> None:
    """Under both workers there are the same signals, in the same order and places; what tasks log is seen, with their
    names and ids; and no connection to the database stays open from task to task."""
    module = "tests.integration.cluster.celery_life"
    environ = {"BROKER_URL": f"tq://{shared_broker.address}", "DATABASE": str(tmp_path / "data.db")}
    if kind == "celery":
        words = ["-m", "celery", "-A", module, "worker", "-l", "INFO", "-c", "1", "-Q", kind]
        worker = ground.process("worker", [sys.executable, *words], [ROOT], environ)
    else:
        words = ["--celery", "--concurrency", "1", "--queues", kind]
        worker = ground.worker(shared_broker, module, *words, path=[ROOT], environ=environ)
    worker.start()
    sent = [app.send_task(f"{module}.look", queue=kind) for _ in range(3)]
    assert [one.get(timeout=60) for one in sent] == [[False, 1]] * 3
    assert worker.stop(SOON) == 0
    lines = worker.log.read_text().splitlines()
    signals = [line.split()[1:] for line in lines if line.startswith("signal ")]
    assert [name for name, place in signals if place == "main"] == MAIN
    assert [name for name, place in signals if place == "child"] == ["worker_process_init", "worker_process_shutdown"]
    assert any(f"INFO/ForkPoolWorker-1] {module}.look[{sent[0].id}]: looking" in line for line in lines)
