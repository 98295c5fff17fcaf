"""An app against a real broker and worker: arguments, results, errors and verdicts, end to end."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import anyio
import pytest

from tests.integration.cluster.processes import Broker, Process, eventually, tq
from tests.integration.cluster.tasks import app_tasks
from tests.integration.cluster.tasks.app_tasks import Item
from tq import (
    BrokerUnavailable,
    RemoteError,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskHandle,
    WaitTimeout,
    as_completed,
)
from tq.client.sync_client import Client
from tq.devserver.processes import TQ_COMMAND, Sandbox

MODULE = "tests.integration.cluster.tasks.app_tasks"
ROOT = Path(__file__).parents[4]
WAIT_S = 60.0


@pytest.fixture(scope="module")
def worker(shared_sandbox: Sandbox, shared_broker: Broker) -> Iterator[Process]:
    """A worker that is given only the module name, and finds ``app`` by default."""
    worker = shared_sandbox.worker(shared_broker, MODULE, "--queues", "default,verdicts", name="worker", path=[ROOT])
    worker.start()
    yield worker
    assert worker.stop() == 0, worker.tail()


@pytest.fixture(autouse=True)
def configure_app(monkeypatch: pytest.MonkeyPatch, shared_broker: Broker) -> Iterator[None]:
    """Point the module's app at the shared broker through the environment."""
    monkeypatch.setenv("TQ_BROKERS", shared_broker.address)
    yield
    app_tasks.app.close()


def test_typed_arguments_and_results_round_trip(worker: Process) -> None:
    items = [Item("tea", Decimal("1.10")), Item("mug", Decimal("5"))]
    handle = app_tasks.total.submit(items, discount=Decimal("0.10"))
    assert handle.result(WAIT_S) == Item("all", Decimal("6.00"))
    info = handle.status()
    assert (info.type, info.content_type) == ("tests.integration.cluster.tasks.app_tasks.total", "application/json")
    assert json.loads(info.payload or b"")["items"][0] == {"name": "tea", "price": "1.10"}
    assert app_tasks.total(items) == Item("all", Decimal("6.10"))


def test_tasks_run_in_each_executor(worker: Process) -> None:
    raw = app_tasks.raw.submit(bytes(range(256)))
    handles = [app_tasks.get_location.submit(), app_tasks.on_trio.submit(1), app_tasks.on_asyncio.submit(2)]
    pid, _ = handles[0].result(WAIT_S)  # type: ignore[misc]
    assert pid not in (os.getpid(), worker.pid)
    assert [handle.result(WAIT_S) for handle in handles[1:]] == ["trio 1", "asyncio 2"]
    assert raw.result(WAIT_S) == bytes(range(256))[::-1]
    assert raw.status().result_content_type == "application/octet-stream"


def test_step_tries_survive_a_crash_and_restarts_are_marked(worker: Process, tmp_path: Path) -> None:
    handle = app_tasks.flaky_speech.submit(str(tmp_path))
    assert handle.result(WAIT_S) == 4  # Three failed tries, and the one that the crash interrupted.
    eventually("the last part arrives", lambda: 4 in handle.stream(after=0), worker)
    events = list(handle.stream(after=0).events())[-3:]  # The crash may have lost the first part.
    assert [(event.kind, event.value) for event in events] == [("part", 3), ("restart", None), ("part", 4)]
    assert list(handle.stream(after=events[0].offset).events()) == events[1:]


def test_programming_error_in_a_child_process_gets_all_attempts(worker: Process) -> None:
    status = app_tasks.app.client.wait(app_tasks.misspelled.submit().id, WAIT_S)
    assert (status.state, status.attempt, status.attempts_max) == ("dead", 20, 20)


def test_partial_results_are_streamed_to_listeners(worker: Process, tmp_path: Path) -> None:
    expected = [{"word": number} for number in range(3)]
    for task in (app_tasks.stream_words, app_tasks.stream_words_in_process, app_tasks.stream_words_on_trio):
        gate = tmp_path / task.name
        received = []
        for part in task.submit(str(gate)).stream():
            gate.touch()
            received.append(part)
        assert [part for part in received if part != "?"] == expected

    async def listen() -> list[object]:
        gate = tmp_path / "asyncio"
        received = []
        async for part in (await app_tasks.stream_words_on_asyncio.asubmit(str(gate))).stream():
            gate.touch()
            received.append(part)
        return received

    assert [part for part in anyio.run(listen) if part != "?"] == expected
    assert list(app_tasks.app.handle(app_tasks.total.submit([]).id).stream()) == []


def test_verdicts_and_errors(worker: Process, tmp_path: Path) -> None:
    decide = app_tasks.decide.options(headers={"mark": str(tmp_path / "mark")})
    handles = {behavior: decide.submit(behavior) for behavior in ("again", "after", "snooze", "fatal", "other")}
    assert handles["again"].result(WAIT_S) == 3
    assert handles["after"].result(WAIT_S) == 2
    assert handles["snooze"].result(WAIT_S) == 1
    for behavior, kind, text in (("fatal", "tq.verdicts.Fatal", "bad address"), ("other", "KeyError", "'other'")):
        with pytest.raises(TaskFailed) as caught:
            handles[behavior].result(WAIT_S)
        cause = caught.value.__cause__
        assert isinstance(cause, RemoteError)
        assert (cause.type, cause.message) == (kind, text)
        assert "app_tasks.py" in str(caught.value)
        assert "1 attempt" in str(caught.value)
    with pytest.raises(TaskFailed, match="result: must be int, not a set"):
        app_tasks.wrong_result_type.submit().result(WAIT_S)


def test_payload_from_another_version_is_snoozed(worker: Process, client: Client) -> None:
    id = client.submit(
        "tests.integration.cluster.tasks.app_tasks.on_trio", b'{"n":1,"colour":"red"}', content_type="application/json"
    ).id
    eventually("the task is snoozed", lambda: client.get(id).snoozes > 0, worker)
    eventually("the worker logs the reason", lambda: "has no argument 'colour'" in worker.tail(), worker)
    assert client.get(id).attempt == 0
    client.cancel(id)


def test_mismatched_payload_without_a_content_type_fails_permanently(worker: Process, client: Client) -> None:
    id = client.submit("tests.integration.cluster.tasks.app_tasks.on_trio", b'{"n":1,"colour":"red"}').id
    with pytest.raises(TaskFailed, match=r"has no argument 'colour' \(its parameters: n\)"):
        app_tasks.app.handle(id).result(WAIT_S)


def test_task_is_submitted_from_the_cli(worker: Process, shared_broker: Broker) -> None:
    completed = tq(
        "submit",
        "--type",
        "tests.integration.cluster.tasks.app_tasks.on_trio",
        "--payload",
        '{"n": 7}',
        "--wait",
        brokers=shared_broker.address,
    )
    assert (completed.returncode, completed.stdout.strip()) == (0, '"trio 7"'), completed.stderr


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_tasks_are_submitted_from_coroutines(worker: Process, backend: str) -> None:
    async def several() -> list[str]:
        async with app_tasks.app:
            handles = await app_tasks.on_trio.asubmit_many((n,) for n in range(20))
            return [await handle.aresult(WAIT_S) for handle in handles]

    assert anyio.run(several, backend=backend) == [f"trio {n}" for n in range(20)]


@pytest.mark.parametrize("is_open", [True, False], ids=["async with app", "threads"])
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_as_completed_yields_finished_handles(worker: Process, backend: str, is_open: bool) -> None:
    async def wait() -> None:
        handles = await app_tasks.on_trio.asubmit_many((n,) for n in range(20))
        results = [await handle.aresult(0) async for handle in as_completed(handles, timeout=WAIT_S)]
        assert sorted(results) == sorted(f"trio {n}" for n in range(20))
        with pytest.raises(
            RuntimeWarning, match=r"`async for` with `as_completed\(handles\)`"
        ):  # The pytest configuration turns warnings into errors.
            next(as_completed([await app_tasks.on_trio.options(delay=60).asubmit(1)]))

    async def opened() -> None:
        async with app_tasks.app:
            await wait()

    anyio.run(opened if is_open else wait, backend=backend)
    handles = app_tasks.on_trio.submit_many((n,) for n in range(20))
    assert {*as_completed(handles, timeout=WAIT_S)} == {*handles}
    late = app_tasks.on_trio.options(delay=60).submit(1)
    with pytest.raises(WaitTimeout, match=r"0\.2 s: 1 task"):
        next(as_completed([late], timeout=0.2))


def test_task_submits_other_tasks(worker: Process) -> None:
    ids = app_tasks.fan_out.submit(3).result(WAIT_S)
    assert [app_tasks.app.handle(id).result(WAIT_S).price for id in ids] == [0, 1, 2]


def test_worker_uses_the_brokers_of_its_app(sandbox: Sandbox, shared_broker: Broker) -> None:
    """The worker needs no ``--brokers``. A task has the same name in ``__main__`` as in the imported module."""
    (sandbox.folder / "shop.py").write_text(
        f"from tq import App\napp = App({shared_broker.address!r})\n"
        "@app.task(queue='shop')\ndef sell(what: str) -> str:\n    return f'sold {what}'\n"
        "if __name__ == '__main__':\n    print(sell.submit('tea').result(60))\n"
    )
    argv = [*TQ_COMMAND, "worker", "shop", "--queues", "shop"]
    worker = sandbox.process("shop", argv, path=[ROOT], environ={"TQ_BROKERS": "127.0.0.1:1"})
    worker.start()
    completed = subprocess.run(
        [sys.executable, "shop.py"],
        cwd=sandbox.folder,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert (completed.returncode, completed.stdout) == (0, "sold tea\n"), completed.stderr
    assert worker.stop() == 0


@pytest.mark.parametrize("executor", ["thread", "process"])
def test_handlers_submit_to_the_brokers_on_the_command_line(
    sandbox: Sandbox, shared_broker: Broker, queue: str, executor: str
) -> None:
    other = sandbox.broker()
    other.start()
    other.wait_ready()
    (sandbox.folder / "shop.py").write_text(
        f"from tq import App\napp = App({other.address!r})\n"
        f"@app.task(name='order', executor={executor!r})\n"
        f"def order() -> None:\n    app.client.submit('ship', queue={queue!r})\n"
    )
    argv = [*TQ_COMMAND, "worker", "shop", "--queues", queue, "--brokers", shared_broker.address]
    sandbox.process("shop", argv, path=[ROOT]).start()

    with Client(shared_broker.address) as client:
        assert client.wait(client.submit("order", b"{}", queue=queue).id, WAIT_S).state == "completed"
        assert sorted(task.type for task in client.list(queue=queue).tasks) == ["order", "ship"]


def test_handle_reports_timeout_cancellation_and_expiry() -> None:
    unserved = app_tasks.total.options(queue="nobody")
    handle = unserved.submit([])
    with pytest.raises(WaitTimeout):
        handle.result(0.05)
    assert "no connected worker" in handle.explain().why
    with handle.events(timeout=WAIT_S) as events:
        assert handle.cancel() == "cancelled"
        assert next(events).kind == "cancelled"
    with pytest.raises(TaskCancelled):
        handle.result(WAIT_S)
    with pytest.raises(TaskExpired):
        unserved.options(expires_in=0.05).submit([]).result(WAIT_S)


def test_handles_stay_valid_across_a_broker_restart(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    """The app reconnects automatically."""
    broker = sandbox.broker()
    broker.start_ready()
    monkeypatch.setenv("TQ_BROKERS", broker.address)
    app_tasks.app.close()
    handles = app_tasks.on_trio.submit_many((n,) for n in range(1_500))
    assert len({handle.id for handle in handles}) == 1_500
    broker.kill()
    client = app_tasks.app.client
    with pytest.raises(BrokerUnavailable):
        client.get(handles[0].id, timeout=0.2)
    broker.start_ready()
    worker = sandbox.worker(broker, f"{MODULE}:app", "--concurrency", "50", path=[ROOT])
    worker.start()
    results = [TaskHandle.result(handle, WAIT_S) for handle in handles[:3] + handles[-3:]]
    assert results == ["trio 0", "trio 1", "trio 2", "trio 1497", "trio 1498", "trio 1499"]
    deadline = time.monotonic() + WAIT_S
    eventually(
        "all tasks are completed",
        lambda: app_tasks.app.client.queues()[0].completed == 1_500,
        worker,
        deadline - time.monotonic(),
    )
    assert worker.stop() == 0
