"""Celery's worker on tq: queues, monitoring, broker outages and lifecycle signals."""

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

from tests.integration.cluster.frameworks.celery_workers import start_worker
from tests.integration.cluster.processes import ROOT, SHORT_LEASES, Broker, Process, ProcessFailed, Sandbox, eventually
from tests.support import fork_server
from tq import Client
from tq.auth import api_keys
from tq.system import RealRandom

MODULE = "tests.integration.cluster.frameworks.celery_site"
MAIN_PROCESS_SIGNALS = [
    "celeryd_init",
    "worker_init",
    "after_setup_logger",
    "after_setup_task_logger",
    "celeryd_after_setup",
    "worker_ready",
    "worker_shutting_down",
    "worker_shutdown",
]
"""The signals that a worker's main process sends, in order."""
PROMPT_S = 15.0
"""A timeout for fast operations on a busy machine. It is shorter than the 30 seconds for which a claim waits."""


@pytest.fixture
def app(shared_broker: Broker) -> Iterator[Celery]:
    url = f"tq://{shared_broker.address}"
    with Celery("caller", broker=url, backend=url, set_as_current=False) as app:
        yield app


def make_worker(sandbox: Sandbox, broker: Broker, *arguments: str, name: str = "celery") -> Process:
    argv = [sys.executable, "-m", "celery", "-A", MODULE, "worker", "-l", "INFO", "-n", f"{name}@here", *arguments]
    return sandbox.process(name, argv, [ROOT], {"BROKER_URL": f"tq://{broker.address}"})


def run_celery(*arguments: str, environ: Mapping[str, str], timeout: float = 60) -> subprocess.CompletedProcess[str]:
    """Run a Celery command in a subprocess."""
    argv = [sys.executable, "-m", "celery", "-A", MODULE, *arguments]
    return fork_server.run(argv, cwd=ROOT, env={**os.environ, **environ}, timeout=timeout)


def test_all_queues_are_served_from_the_start(
    app: Celery, sandbox: Sandbox, shared_broker: Broker, client: Client
) -> None:
    """Kombu subscribes to the queues one at a time, and the first queue is empty."""
    start_worker(
        make_worker(sandbox, shared_broker, "-c", "1", "-P", "threads", "-Q", "first,second,third", name="queues")
    )
    control_options = {"destination": ["queues@here"], "reply": True, "timeout": PROMPT_S}
    for queue in ("third", "added"):
        if queue == "added":
            app.control.add_consumer(queue, **control_options)
        sent = app.send_task(f"{MODULE}.add", (1, 1), queue=queue)
        assert client.wait(sent.id, timeout=PROMPT_S).state == "completed"
    app.control.cancel_consumer("added", **control_options)
    unserved = app.send_task(f"{MODULE}.add", (1, 1), queue="added")
    after = app.send_task(f"{MODULE}.add", (1, 1), queue="first")
    assert client.wait(after.id, timeout=PROMPT_S).state == "completed"
    assert client.get(unserved.id).state == "pending"


def test_task_that_blocks_gevent_keeps_its_lease(
    app: Celery, sandbox: Sandbox, shared_broker: Broker, client: Client, tmp_path: Path
) -> None:
    """With gevent, ordinary threads are greenlets, so a blocking task could stop the heartbeats. The lease is 1.5 s."""
    start_worker(make_worker(sandbox, shared_broker, "-P", "gevent", "-c", "4", "-Q", "green"))
    runs = tmp_path / "runs"
    blocking = app.send_task(f"{MODULE}.hold", (6, str(runs)), queue="green")
    assert client.wait(blocking.id, timeout=30).state == "completed"
    assert runs.read_text() == "begun\n"
    assert client.get(blocking.id).crashes == 0


BROADCAST = f"from {MODULE} import reload_cache; reload_cache.delay()"


def test_broadcast_transient_and_fanout_queues(
    app: Celery, sandbox: Sandbox, shared_broker: Broker, client: Client
) -> None:
    """A broadcast reaches every worker, even if the sender declared nothing. Workers share the other queues."""
    workers = [start_worker(make_worker(sandbox, shared_broker, "-P", "solo", name=name)) for name in ("one", "two")]
    environ = {**os.environ, "BROKER_URL": f"tq://{shared_broker.address}"}
    subprocess.run([sys.executable, "-c", BROADCAST], cwd=ROOT, env=environ, check=True, timeout=60)
    for worker in workers:
        eventually(
            "the worker runs the broadcast", lambda worker=worker: "cache reloaded" in worker.log.read_text(), worker
        )
    sent = [
        app.send_task(f"{MODULE}.add", (1, 1), queue="passing"),
        app.send_task(f"{MODULE}.add", (1, 1), exchange="news", routing_key="all", exchange_type="fanout"),
    ]
    assert [result.get(timeout=PROMPT_S) for result in sent] == [2, 2]
    assert [client.wait(result.id, timeout=PROMPT_S).state for result in sent] == ["completed"] * 2


def test_queue_arguments_are_applied_or_reported_as_ignored(
    app: Celery, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    app.conf.task_queues = [Queue("limited", message_ttl=0.1, max_length=2)]
    expiring, delayed = (app.send_task(f"{MODULE}.add", (1, 1), queue="limited", countdown=n) for n in (0, 3600))
    assert client.wait(expiring.id, timeout=PROMPT_S).state == "expired"
    assert client.get(delayed.id).state == "scheduled", "a countdown must not count toward the TTL"
    assert "ignores the argument x-max-length of queue limited" in caplog.text


def test_monitors_leave_no_queue(app: Celery, client: Client) -> None:
    """This holds even if the event queue is configured as durable."""
    app.conf.update(event_queue_durable=True, event_queue_exclusive=False)
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": lambda _event: None})
        with pytest.raises(TimeoutError):
            receiver.capture(limit=1, timeout=0.1, wakeup=False)
        with app.events.Dispatcher(app.connection_for_write()) as events:
            events.send("worker-heartbeat")
    assert not [queue.name for queue in client.queues() if "celeryev" in queue.name]


@pytest.mark.parametrize(("serializer", "retries"), [("json", 20), ("yaml", 0), ("pickle", 0)])
def test_revoked_task_is_cancelled(app: Celery, client: Client, serializer: str, retries: int) -> None:
    app.conf.update(task_serializer=serializer, accept_content=[serializer])
    sent = app.send_task(f"{MODULE}.add", (1, 1), countdown=3600, retries=retries)
    sent.revoke()
    assert [run.state for run in client.list(id_prefix=sent.id[:32]).tasks] == ["cancelled"]


def test_queue_declare_returns_the_queue_length(app: Celery) -> None:
    for number in range(3):
        app.send_task(f"{MODULE}.add", (number, 1), queue="long")
    with app.connection_for_write() as connection:
        channel = connection.default_channel
        assert channel.queue_declare("long", durable=True).message_count == 3
        assert channel.queue_declare("long", passive=True).message_count == 3
        with pytest.raises(NotFound, match="no queue 'unheard-of'") as missing:
            channel.queue_declare("unheard-of", passive=True)
        assert missing.value.code == 404


@pytest.mark.parametrize("key_location", ["url", "options", "url of a key that is bound to queues"])
def test_worker_key_permits_probes_and_is_never_printed(sandbox: Sandbox, key_location: str) -> None:
    admin = api_keys.new(RealRandom()).text
    file = sandbox.folder / "admin.key"
    file.write_text(admin + "\n")
    file.chmod(0o600)
    broker = sandbox.broker({**SHORT_LEASES, "auth": {"required": "true", "admin_key_file": str(file)}})
    broker.start_ready()
    with Client(broker.address, api_key=admin) as admin_client:
        queues = ("celery*", "reply.celery*") if "queues" in key_location else ()
        key = admin_client.create_key("worker", role="worker", queues=queues).key
    environ = {"BROKER_URL": f"tq://:{key}@{broker.address},{broker.address}"}
    if key_location == "options":
        environ = {"BROKER_URL": f"tq://{broker.address}", "BROKER_KEY": key}
    worker = make_worker(sandbox, broker, "-c", "1", "-P", "threads", "-Q", "celery")
    worker.environ.update(environ)
    start_worker(worker)
    for arguments in (["status"], ["inspect", "ping", "-d", "celery@here"], ["inspect", "stats", "--json"], ["report"]):
        completed = run_celery(*arguments, environ=environ)
        assert (completed.returncode, key in completed.stdout + completed.stderr) == (0, False), (
            arguments,
            completed.stdout,
            completed.stderr,
        )
        if "--json" in arguments:
            assert json.loads(completed.stdout)["celery@here"]["broker"]["transport"] == "tq"
    assert key not in worker.log.read_text()


OUTAGE_SCRIPT = f"""
from {MODULE} import add, app
sent = add.delay(1, 1)
print("sent", flush=True)
input()
errors = []
for call in (lambda: add.delay(1, 1), lambda: sent.state, lambda: app.control.ping(), sent.revoke,
            lambda: app.connection().ensure_connection(timeout=0.1)):
    try:
        call()
    except Exception as error:
        errors.append(type(error).__name__)
print(*errors)
"""


def test_calls_fail_fast_while_brokers_are_unavailable(sandbox: Sandbox) -> None:
    """A web request cannot wait for the brokers. An idle worker must also be able to stop."""
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    worker = start_worker(make_worker(sandbox, broker, "-c", "1", "-Q", "a,b"))
    environ = {**os.environ, "BROKER_URL": f"tq://{broker.address}"}
    argv = [sys.executable, "-c", OUTAGE_SCRIPT]
    with subprocess.Popen(argv, cwd=ROOT, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as web:
        assert web.stdout is not None
        assert web.stdout.readline() == "sent\n"
        broker.kill()
        output, _ = web.communicate("\n", timeout=PROMPT_S)
    assert output.split() == ["OperationalError", "BrokerUnavailable", *["OperationalError"] * 3]
    assert worker.stop(PROMPT_S) == 0


def test_send_from_a_task_waits_for_the_brokers(sandbox: Sandbox, tmp_path: Path) -> None:
    """A message that a task sends survives a broker restart that takes longer than a web request would wait."""
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    worker = start_worker(make_worker(sandbox, broker, "-c", "1", "-P", "threads"))
    url = f"tq://{broker.address}"
    with Celery("caller", broker=url, backend=url, set_as_current=False) as app:
        sent = app.send_task(f"{MODULE}.send", (str(tmp_path / "begun"), str(tmp_path / "word")))
        eventually("the task starts", (tmp_path / "begun").exists, worker)
        broker.kill()
        (tmp_path / "word").touch()
        with pytest.raises(ProcessFailed):
            worker.wait(10)  # This is longer than all of Kombu's retries together.
        broker.start_ready()
        assert app.AsyncResult(sent.get(timeout=30)).get(timeout=30) == 5


@pytest.mark.parametrize("kind", ["celery", "tq"])
def test_worker_signals_logging_and_database_connections(
    kind: str, sandbox: Sandbox, shared_broker: Broker, app: Celery, tmp_path: Path
) -> None:
    """Celery's worker and tq's worker behave alike.

    They send the same signals in the same order and processes, log task records with the task's name and ID, and close
    the database connection between tasks.
    """
    module = "tests.integration.cluster.frameworks.celery_signals"
    environ = {"BROKER_URL": f"tq://{shared_broker.address}", "DATABASE": str(tmp_path / "data.db")}
    if kind == "celery":
        arguments = ["-m", "celery", "-A", module, "worker", "-l", "INFO", "-c", "1", "-Q", kind]
        worker = sandbox.process("worker", [sys.executable, *arguments], [ROOT], environ)
    else:
        arguments = ["--celery", "--concurrency", "1", "--queues", kind]
        worker = sandbox.worker(shared_broker, module, *arguments, path=[ROOT], environ=environ)
    worker.start()
    sent = [app.send_task(f"{module}.inspect_process", queue=kind) for _ in range(3)]
    assert [result.get(timeout=60) for result in sent] == [[False, 1]] * 3
    assert worker.stop(PROMPT_S) == 0
    lines = worker.log.read_text().splitlines()
    signals = [line.split()[1:] for line in lines if line.startswith("signal ")]
    assert [name for name, process_role in signals if process_role == "main"] == MAIN_PROCESS_SIGNALS
    assert [name for name, process_role in signals if process_role == "child"] == [
        "worker_process_init",
        "worker_process_shutdown",
    ]
    assert any(f"INFO/ForkPoolWorker-1] {module}.inspect_process[{sent[0].id}]: inspecting" in line for line in lines)


@pytest.mark.parametrize("kind", ["celery", "tq"])
def test_worker_runs_with_a_key_that_does_not_allow_notices(kind: str, sandbox: Sandbox) -> None:
    admin = api_keys.new(RealRandom()).text
    file = sandbox.folder / "admin.key"
    file.touch(0o600)
    file.write_text(admin)
    broker = sandbox.broker({**SHORT_LEASES, "auth": {"required": "true", "admin_key_file": str(file)}})
    broker.start_ready()
    if kind == "celery":
        worker = make_worker(sandbox, broker, "-P", "solo", "-Q", "mail")
    else:
        worker = sandbox.worker(broker, MODULE, "--celery", "--concurrency", "1", "--queues", "mail", path=[ROOT])
    with Client(broker.address, api_key=admin) as client:
        queues = ("mail", "celery-*", "celery.pidbox*", "celery@*", "celeryev*", "reply.celery*")
        key = client.create_key("worker", role="worker", queues=queues).key
        worker.environ.update(BROKER_URL=f"tq://{broker.address}", BROKER_KEY=key)
        worker.start()
        eventually("it registers", lambda: [each.queues for each in client.workers()] == [("mail",)], worker)
    assert "celery.notices" in worker.log.read_text()
