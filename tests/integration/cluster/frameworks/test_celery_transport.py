"""Celery's own worker and an unmodified Celery app on a real broker."""

import json
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from celery import Celery, chord, group
from celery.backends.base import Backend
from celery.canvas import Signature
from celery.exceptions import ChordError, Reject, SoftTimeLimitExceeded, TaskRevokedError, TimeLimitExceeded
from celery.result import AsyncResult, GroupResult
from kombu import Queue
from kombu.mixins import ConsumerMixin

from tests.integration.cluster.frameworks.celery_malformed import MALFORMED, NOT_MESSAGES, TASK, UNREADABLE, build
from tests.integration.cluster.frameworks.celery_workers import start_worker
from tests.integration.cluster.processes import (
    ROOT,
    SHORT_LEASES,
    TQ_COMMAND,
    Broker,
    Process,
    Sandbox,
    eventually,
    start_all,
)
from tq import App, Client, sleep, step
from tq.auth import api_keys
from tq.contrib.celery_transport.consumer import EMPTY_QUEUE
from tq.model.notices import NOTICE_QUEUE, notice_type
from tq.system import RealRandom
from tq.testing import memory_broker
from tq.web.ui.suggestions import suggest_actions

MODULE = "tests.integration.cluster.frameworks.celery_shop"


def make_worker(sandbox: Sandbox, broker: Broker, *arguments: str, name: str = "celery") -> Process:
    argv = [sys.executable, "-m", "celery", "-A", MODULE, "worker", "-l", "INFO", "-n", f"{name}@here", *arguments]
    return sandbox.process(name, argv, [ROOT], {"BROKER_URL": f"tq://{broker.address}"})


@pytest.fixture(scope="module")
def worker(shared_sandbox: Sandbox, shared_broker: Broker) -> Process:
    return start_worker(make_worker(shared_sandbox, shared_broker, "-c", "2"))


@pytest.fixture
def app(shared_broker: Broker, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    url = f"tq://{shared_broker.address}"
    with Celery("caller", broker=url, backend=url, set_as_current=False) as app:
        yield app


def test_task_keeps_its_celery_id_name_and_queue(app: Celery, worker: Process, client: Client) -> None:
    sent = app.send_task(f"{MODULE}.add", (2, 3))
    task = client.wait(sent.id, timeout=30)
    assert (task.id, task.type, task.queue, task.state) == (sent.id, f"{MODULE}.add", "celery", "completed")


def test_celery_metadata_is_visible_to_tq_clients(app: Celery, worker: Process, client: Client) -> None:
    add, total = (app.signature(f"{MODULE}.{name}") for name in ("add", "total"))
    result = chord([add.clone((20, 22)), add.clone((1,), {"y": 2})])(total)
    assert result.get(timeout=30) == 45
    task = client.get(result.parent.results[0].id)
    assert (task.arguments, task.result, task.result_content_type) == ("20, 22", b"42", "application/json")
    assert task.celery is not None
    assert (task.celery.state, task.celery.retries) == ("SUCCESS", 0)
    assert (task.celery.group, task.celery.chord) == (result.parent.id, (f"{MODULE}.total", result.id))
    members = client.list(payload=result.parent.id, type=f"{MODULE}.add", arguments=True).tasks
    assert {task.arguments for task in members} == {"20, 22", "1, y=2"}


def test_failure_is_a_dead_letter(app: Celery, worker: Process, client: Client) -> None:
    task = client.wait(app.send_task(f"{MODULE}.fail", ("broken",)).id, timeout=30)
    assert task.state == "dead"
    assert task.error is not None
    assert task.error[:2] == ("ValueError", "broken")


@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_message_fails_only_its_task(worker: Process, client: Client, case: str) -> None:
    id = client.submit(TASK, MALFORMED[case], queue="celery").id
    eventually("the task is dead", lambda: client.get(id).state == "dead", worker)
    client.retry(id)
    task = client.wait(id, timeout=30)
    assert (task.state, task.crashes) == ("dead", 0)
    if case in NOT_MESSAGES | UNREADABLE:
        assert "`celery call`" in str(task.error)
    assert client.wait(client.submit(TASK, build(), queue="celery").id, timeout=30).state == "completed"


def test_worker_survives_malformed_broadcasts_and_notices(app: Celery, worker: Process, client: Client) -> None:
    notice = client.submit(notice_type("celery"), b'{"n":1}', queue=NOTICE_QUEUE).id
    eventually("the notice has failed", lambda: bool(client.get(notice).history), worker)
    client.cancel(notice)
    client.publish([("celery.pidbox", "", payload) for payload in MALFORMED.values()])
    # Celery subscribes again after an invalid command, and can miss a ping meanwhile.
    eventually("the worker responds", lambda: bool(app.control.ping(["celery@here"])), worker)


def test_polling_and_results_skip_malformed_messages(app: Celery, client: Client, queue: str) -> None:
    ids = [client.submit("message", payload, queue=queue).id for payload in NOT_MESSAGES.values()]
    client.cancel_many(ids)
    assert {app.AsyncResult(id).state for id in ids} == {"REVOKED"}
    client.retry_many(ids)
    client.submit("message", build(body="7"), queue=queue)
    with app.connection_for_read() as connection:
        assert connection.default_channel.basic_get(queue, no_ack=True).payload == 7
        assert connection.default_channel.basic_get(queue) is None
    assert set(client.states(ids)) == {"dead"}


@pytest.mark.parametrize("has_celery_app", [True, False])
def test_custom_consumer_handles_its_own_errors(app: Celery, client: Client, queue: str, has_celery_app: bool) -> None:
    class Listener(ConsumerMixin):
        """A consumer with an ``app`` attribute, like Celery's event receiver or a consumer in a Flask project."""

        def __init__(self, connection):
            self.connection, self.app = connection, app if has_celery_app else object()

        def get_consumers(self, Consumer, channel):
            return [Consumer([Queue(queue)], callbacks=[lambda body, _message: body["missing"]])]

        def on_decode_error(self, message, exc):
            message.ack()

    ids = [client.submit("message", build(body=body), queue=queue).id for body in ("{", "{}")]
    with app.connection_for_read() as connection, pytest.raises(KeyError, match="missing"):
        list(Listener(connection).consume(timeout=30))
    assert client.states(ids) == ["completed", "pending"]


def test_durable_task_pauses_before_a_call_outside_a_step(app: Celery, client: Client, queue: str) -> None:
    native = App()

    @step(name="send")
    def send() -> None:
        app.send_task("in-step", queue=queue)

    @native.durable_task(name="remind")
    def remind() -> None:
        send()
        sleep(3600)
        app.send_task("repeated", queue=queue)

    app.send_task("outside", queue=queue)
    with memory_broker() as broker:
        broker.run(native)
        handle = remind.submit()
        broker.advance(3600 + 60)
        assert handle.status().reason == "diverged"
    assert sorted(task.type for task in client.list(queue=queue).tasks) == ["in-step", "outside"]


def test_retry_in_a_failed_chord_is_reported(
    app: Celery, worker: Process, client: Client, shared_broker: Broker, tmp_path: Path
) -> None:
    file, body = tmp_path / "number", app.signature(f"{MODULE}.total")
    result = chord([app.signature(f"{MODULE}.read", (str(file),)), app.signature(TASK, (1, 2))], app=app)(body.clone())
    ids = [member.id for member in result.parent.results]
    with pytest.raises(ChordError):
        app.AsyncResult(result.id).get(timeout=30)
    assert client.wait(ids[0], timeout=30).state == "dead"
    listing = f"tq list --payload {result.parent.id}"
    assert listing in [advice.command for advice in suggest_actions(client.explain(ids[0]).facts, [])]
    assert listing in subprocess.check_output(
        [*TQ_COMMAND, "explain", ids[0], "--brokers", shared_broker.address], text=True
    )
    file.write_text("4")
    client.retry(ids[0])
    assert client.wait(ids[0], timeout=30).state == "completed"
    assert f"{ids[0]} has succeeded after its chord" in worker.log.read_text()
    assert client.states([result.id]) == [None]
    assert body.delay([app.AsyncResult(id).get(timeout=30) for id in ids]).get(timeout=30) == 7


def test_retries_have_ids_with_a_common_prefix(app: Celery, worker: Process, client: Client) -> None:
    sent = app.send_task(f"{MODULE}.third_time")
    last = sent.id[:-1] + f"{int(sent.id[-1], 16) ^ 2:x}"
    eventually(
        "the third attempt is completed", lambda: client.list(id_prefix=last, state="completed").tasks != [], worker
    )
    runs = client.list(id_prefix=sent.id[:32]).tasks
    assert [run.state for run in runs] == ["completed"] * 3


def test_countdown_waits_in_the_broker(app: Celery, worker: Process, client: Client) -> None:
    sent = app.send_task(f"{MODULE}.add", (2, 3), countdown=3600)
    assert client.get(sent.id).state == "scheduled"
    client.cancel(sent.id)


def test_results_chains_groups_and_chords(app: Celery, worker: Process, client: Client) -> None:
    def sign(name: str, *arguments: object) -> Signature:
        return app.signature(f"{MODULE}.{name}", arguments)

    parts = [sign("add", n, n) for n in range(5)]
    assert (sign("add", 1, 2) | sign("add", 4)).apply_async().get(timeout=30) == 7
    assert group(parts, app=app).apply_async().get(timeout=30) == [0, 2, 4, 6, 8]
    assert chord(parts, app=app)(sign("total")).get(timeout=30) == 20
    with pytest.raises(ValueError, match="broken"):
        sign("fail", "broken").apply_async().get(timeout=30)
    failed = sign("fail", "broken").set(task_id=str(uuid.uuid4()))
    with pytest.raises(ChordError, match=f"Dependency {failed.id} raised"):
        app.AsyncResult(chord([*parts, failed], app=app)(sign("total")).id).get(timeout=30)
    delayed = sign("add", 1, 1).apply_async(countdown=3600)
    app.backend.store_result(delayed.id, {}, "STARTED")  # Celery stores this state if task_track_started is set.
    client.cancel(delayed.id)
    with pytest.raises(TaskRevokedError):
        delayed.get(timeout=30)


def test_frozen_chord_calls_its_body_at_each_call(app: Celery, worker: Process, client: Client) -> None:
    parts = [app.signature(f"{MODULE}.doubled", (n,)) for n in range(2)]
    frozen = chord(parts, app.signature(f"{MODULE}.total", queue="frozen"), app=app)
    frozen.freeze()
    for _ in range(3):  # The calls overlap.
        frozen()
    eventually("all bodies are submitted", lambda: len(client.list(queue="frozen").tasks) == 3, worker)
    for body in client.list(queue="frozen").tasks:
        ((results,), _, _) = json.loads(json.loads(client.get(body.id).payload or b"")["body"])
        assert sorted(results) == [0, 0, 1, 1]


def test_chord_members_add_to_the_chord_concurrently(app: Celery, worker: Process) -> None:
    parts = [app.signature(f"{MODULE}.doubled", (n,)) for n in range(20)]
    assert chord(parts, app=app)(app.signature(f"{MODULE}.total")).get(timeout=30) == 2 * sum(range(20))


def test_chord_works_without_the_chord_expires_setting(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    """Celery versions before 5.7 lack this setting."""
    monkeypatch.delattr(Backend, "chord_expires", raising=False)
    app.backend.set_chord_size("parts", 2)
    app.backend.on_chord_part_return(SimpleNamespace(group="parts", id="1", group_index=0, chord={}), "SUCCESS", 1)
    assert app.backend.get(app.backend.get_key_for_chord("parts") + ".size") == b"2"


def test_remote_control(app: Celery, worker: Process) -> None:
    assert app.control.ping(destination=["celery@here"], timeout=10) == [{"celery@here": {"ok": "pong"}}]


def test_revoke_cancels_a_pending_task_and_cancel_stops_a_running_one(
    app: Celery, worker: Process, client: Client
) -> None:
    pending = app.send_task(f"{MODULE}.add", (1, 1), countdown=3600)
    pending.revoke()
    assert client.get(pending.id).state == "cancelled"
    running = app.send_task(f"{MODULE}.hang")
    eventually("the task is running", lambda: client.get(running.id).state == "running", worker)
    client.cancel(running.id)
    assert client.wait(running.id, timeout=30).state == "cancelled"
    with pytest.raises(TaskRevokedError):
        running.get(timeout=30)


def test_cluster_runs_the_schedule_without_beat(
    app: Celery, worker: Process, sandbox: Sandbox, shared_broker: Broker, client: Client
) -> None:
    argv = [sys.executable, "-m", "celery", "-A", MODULE, "beat", "-S", "tq"]
    beat = sandbox.process("beat", argv, [ROOT], {"BROKER_URL": f"tq://{shared_broker.address}"})
    client.set_cron("yearly", "0 0 1 1 *", "report")
    beat.start()
    eventually("the schedules are stored", lambda: len(client.crons()) == 3, beat)
    eventually("beat reports the name conflict", lambda: "schedule with this name, for report" in beat.tail(), beat)
    assert client.get_cron("yearly").type == "report"
    eventually("beat warns about signal receivers", lambda: "receivers of before_task_publish" in beat.tail(), beat)
    beat.kill()
    runs = client.get_cron("sums").runs
    eventually("the schedule runs without beat", lambda: client.get_cron("sums").runs > runs + 1, worker)
    last = client.get_cron("sums").last_id
    assert last is not None
    assert app.AsyncResult(last).get(timeout=30) == 3
    assert client.get_cron("nightly").expression == "30 3 * * mon-fri"
    for cron in client.crons():
        client.remove_cron(cron.name)


def test_celery_tasks_run_on_the_tq_worker(
    app: Celery, sandbox: Sandbox, shared_broker: Broker, client: Client, tmp_path: Path
) -> None:
    url = {"BROKER_URL": f"tq://{shared_broker.address}"}
    queue = "without"
    sandbox.worker(
        shared_broker, MODULE, "--celery", "--queues", queue, "--name", "native@here", path=[ROOT], environ=url
    ).start()
    parts = [app.signature(f"{MODULE}.add", (n, n), queue=queue) for n in range(3)]
    body = app.signature(f"{MODULE}.total", queue=queue)
    assert chord(parts, app=app)(body).get(timeout=60) == 6
    assert app.send_task(f"{MODULE}.third_time", queue=queue).get(timeout=30) == 2
    failed = app.send_task(f"{MODULE}.fail", ("broken",), queue=queue)
    with pytest.raises(ValueError, match="broken"):
        failed.get(timeout=30)
    assert client.wait(failed.id, timeout=30).state == "dead"
    for case, payload in MALFORMED.items():
        task = client.wait(client.submit(TASK, payload, queue=queue).id, timeout=30)
        assert (task.state, task.crashes) == ("dead", 0), case
        assert case not in NOT_MESSAGES or "`celery call`" in str(task.error), case
    client.publish([("celery.pidbox", "", payload) for payload in MALFORMED.values()])
    assert app.control.ping(["native@here"], timeout=30)
    soft = app.send_task(f"{MODULE}.hang", queue=queue, soft_time_limit=0.1)
    with pytest.raises(SoftTimeLimitExceeded):
        soft.get(timeout=30)
    hard = app.send_task(f"{MODULE}.hang", queue=queue, time_limit=0.1)
    with pytest.raises(TimeLimitExceeded):
        hard.get(timeout=30)
    assert (client.wait(hard.id, timeout=30).error or ())[:1] == ("TimeLimitExceeded",)
    redelivered = app.send_task(f"{MODULE}.hang_once", (str(tmp_path / "marker"),), queue=queue, time_limit=0.5)
    assert client.wait(redelivered.id, timeout=30).state == "completed"
    rejected = app.send_task(f"{MODULE}.reject", (str(tmp_path / "rejected"),), queue=queue)
    with pytest.raises(Reject, match="twice"):
        rejected.get(timeout=30)
    with pytest.raises(TaskRevokedError):
        app.send_task(f"{MODULE}.add", (1, 1), queue=queue, expires=-1).get(timeout=30)


def test_api_keys_in_the_broker_url(sandbox: Sandbox, tmp_path: Path) -> None:
    """The worker and the caller use keys with different roles."""
    admin = api_keys.new(RealRandom()).text
    file = tmp_path / "admin.key"
    file.write_text(admin + "\n")
    file.chmod(0o600)
    broker = sandbox.broker({**SHORT_LEASES, "auth": {"required": "true", "admin_key_file": str(file)}})
    broker.start_ready()
    with Client(broker.address, api_key=admin) as admin_client:
        keys = [admin_client.create_key(role, role=role).key for role in ("worker", "app")]
        restricted = admin_client.create_key("restricted", "worker", queues=["celery*"]).key
    with Client(broker.address, api_key=restricted) as client, client.register_worker(["a"], ["celery"]) as session:
        assert session.claim(queues=[EMPTY_QUEUE]) == [], "`add_consumer` interrupts a poll with this claim"
    urls = [f"tq://:{key}@{broker.address}" for key in keys]
    worker = make_worker(sandbox, broker, "-c", "1", "-P", "threads")
    worker.environ["BROKER_URL"] = urls[0]
    start_worker(worker)
    assert keys[0] not in worker.log.read_text(), "the logged URL must not contain the key"
    with Celery("caller", broker=urls[1], backend=urls[1], set_as_current=False) as app:
        assert app.send_task(f"{MODULE}.add", (2, 3)).get(timeout=30) == 5
        assert app.control.ping(timeout=10, limit=1) == [{"celery@here": {"ok": "pong"}}]


def test_chords_and_retries_survive_a_failover(sandbox: Sandbox, tmp_path: Path) -> None:
    """In this scenario, no task and no chord body runs twice."""
    nodes = sandbox.brokers(3, {**SHORT_LEASES, "cluster": {"profile": "fast"}})
    start_all(nodes)
    url = "tq://" + ",".join(node.address for node in nodes)
    worker = make_worker(sandbox, nodes[0], "-c", "4", "-P", "threads")
    worker.environ["BROKER_URL"] = url
    start_worker(worker)
    runs = tmp_path / "runs"
    with Celery("caller", broker=url, backend=url, set_as_current=False) as app:

        def submit_chord(first: int) -> AsyncResult:
            parts = [app.signature(f"{MODULE}.second_time", (first + n, str(runs))) for n in range(4)]
            return chord(parts, app=app)(app.signature(f"{MODULE}.total"))

        before = [submit_chord(first) for first in range(0, 80, 4)]
        before[0].get(timeout=30)
        next(node for node in nodes if node.is_leader()).kill()
        after = [submit_chord(first) for first in range(80, 120, 4)]
        sums = [result.get(timeout=60) for result in [*before, *after]]
        assert app.control.ping(timeout=10, limit=1) == [{"celery@here": {"ok": "pong"}}]
    assert sums == [4 * first + 6 for first in range(0, 120, 4)]
    assert sorted(map(int, runs.read_text().split())) == list(range(120))


@pytest.mark.parametrize("task", ["hang", "hang_once"])
def test_task_of_a_killed_worker_is_redelivered_only_with_acks_late(
    task: str, app: Celery, sandbox: Sandbox, shared_broker: Broker, client: Client, tmp_path: Path
) -> None:
    """A task that was acknowledged early is not rerun, as in Celery. It goes to the dead-letter queue."""
    queue = f"killed-{task}"
    first = start_worker(make_worker(sandbox, shared_broker, "-c", "1", "-Q", queue, "-P", "threads"))
    arguments = () if task == "hang" else (str(tmp_path / "begun"),)
    sent = app.send_task(f"{MODULE}.{task}", arguments, queue=queue)
    has_started = (lambda: client.get(sent.id).checkpoint_bytes) if task == "hang" else (tmp_path / "begun").exists
    eventually("the task is running", lambda: bool(has_started()), first)
    first.kill()
    start_worker(first)
    info = client.wait(sent.id, timeout=30)
    assert info.state == ("dead" if task == "hang" else "completed")


FORKS = f"""
import os
from {MODULE} import add
add.apply_async((0, 0), queue="forks")
child = os.fork()
add.apply_async((1, 1), queue="forks")
if child:
    assert os.waitpid(child, 0)[1] == 0
os._exit(0)
"""


def test_producer_works_after_a_fork(shared_broker: Broker, client: Client) -> None:
    """Gunicorn forks like this with ``--preload``."""
    url = {"BROKER_URL": f"tq://{shared_broker.address}"}
    subprocess.run([sys.executable, "-c", FORKS], cwd=ROOT, env={**os.environ, **url}, check=True, timeout=30)
    assert len(client.list(queue="forks").tasks) == 3


def test_batch_is_sent_when_it_closes(app: Celery, client: Client) -> None:
    queue = "in-batches"
    sent = app.send_task(f"{MODULE}.add", (1, 1), queue=queue)
    parts = [app.signature(f"{MODULE}.add", (n, n), queue=queue) for n in range(50)]
    with app.producer_or_acquire() as producer, producer.batch():
        header = group(parts, app=app).apply_async(producer=producer)
        app.send_task(f"{MODULE}.add", (2, 2), queue=queue, task_id=sent.id, producer=producer)
        assert len(client.list(queue=queue, limit=100).tasks) == 1
    ids = {task.id for task in client.list(queue=queue, limit=100).tasks}
    assert len(ids) == 52, "the message with a reused ID must get a new ID"
    assert {part.id for part in header} < ids


def test_chord_body_is_sent_once_if_the_last_member_reruns(
    app: Celery, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulate a worker that dies after it sends the body and before it deletes the chord's state."""
    part, backend = app.AsyncResult(str(uuid.uuid4())), app.backend
    header = GroupResult(str(uuid.uuid4()), [part], app=app)
    backend.apply_chord((header.id, header.results), None)
    backend.set_chord_size(header.id, 1)
    backend.store_result(part.id, 5, "SUCCESS")
    body = app.signature(f"{MODULE}.total", queue="bodies", task_id=str(uuid.uuid4()))
    monkeypatch.setattr(backend, "delete", lambda _key: None)
    for _ in range(2):
        request = SimpleNamespace(id=part.id, group=header.id, group_index=0, chord=body.clone())
        backend.on_chord_part_return(request, "SUCCESS", 5)
    assert [task.id for task in client.list(queue="bodies").tasks] == [body.id]

    other = GroupResult(str(uuid.uuid4()), [part], app=app)  # This is another chord whose body has the same ID.
    backend.apply_chord((other.id, other.results), None)
    backend.set_chord_size(other.id, 1)
    for _ in range(2):
        request = SimpleNamespace(id=part.id, group=other.id, group_index=0, chord=body.clone())
        backend.on_chord_part_return(request, "SUCCESS", 5)
    assert len(client.list(queue="bodies").tasks) == 2
