"""Handlers that misuse their process. In every executor, only their own task may be affected."""

from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Broker, Process, Sandbox, eventually
from tq import Client, Retry

WAIT_S = 60.0

TASKS = """
from signal import ITIMER_REAL, SIG_IGN, SIGTERM, setitimer, signal
import asyncio, os, socket, sys, threading, time
import trio
from tq import App, Retry, current

app = App(runtime="trio")

def log(text):
    with open(os.environ["TQ_TEST_LOG"], "a") as file:
        file.write(text + "\\n")

def fork(mode):
    if os.fork():
        os.wait()
        return mode
    os.close(2)
    current().progress(99)
    if mode == "raises":
        raise ValueError("in the copy")
    return "of the copy"

@app.task
def fork_thread(mode: str) -> str:
    return fork(mode)

@app.task(executor="process")
def fork_process(mode: str) -> str:
    return fork(mode)

@app.task
async def fork_trio(mode: str) -> str:
    result = fork(mode)
    await trio.sleep(0)
    log(result)
    return result

@app.task(runtime="asyncio")
async def fork_asyncio(mode: str) -> str:
    result = fork(mode)
    await asyncio.sleep(0)
    log(result)
    return result

@app.task
async def concurrent_trio() -> None:
    pid = os.getpid()
    for _ in range(200):
        await trio.sleep(0.001)
        if os.getpid() != pid:
            log("another task continued in the forked process")

@app.task(runtime="asyncio")
async def concurrent_asyncio() -> None:
    pid = os.getpid()
    for _ in range(200):
        await asyncio.sleep(0.001)
        if os.getpid() != pid:
            log("another task continued in the forked process")

@app.task
async def spoils() -> str:
    # This runs on the main thread, where it can also replace signal handlers.
    os.chdir("/")
    os.umask(0o777)
    os.environ.clear()
    sys.path.clear()
    socket.setdefaulttimeout(0.0001)
    setitimer(ITIMER_REAL, 0.05)
    signal(SIGTERM, SIG_IGN)
    threading.Thread(target=time.sleep, args=(600,)).start()
    sys.stdout.close()
    sys.stderr.close()
    return "spoiled"

def end():
    os._exit(3)

@app.task(retry=Retry(max_attempts=1))
def ends_thread() -> None:
    end()

@app.task(retry=Retry(max_attempts=1))
async def ends_trio() -> None:
    await trio.to_thread.run_sync(end)

@app.task(runtime="asyncio", retry=Retry(max_attempts=1))
async def ends_asyncio() -> None:
    end()

@app.task(executor="process")
def where() -> str:
    return os.getcwd()

@app.task(queue="held")
async def sleeps() -> None:
    log("sleeps")
    time.sleep(1000)  # The coroutine deliberately blocks its event loop.

@app.task(queue="held", runtime="asyncio")
async def spins() -> None:
    log("spins")
    while True:
        pass

@app.task(queue="held")
def ends_meanwhile() -> str:
    while not os.path.exists(os.environ["TQ_TEST_LOG"] + "-go"):
        time.sleep(0.01)  # The handler polls.
    return "done"

@app.task(runtime="asyncio")
async def leaves_an_exit() -> str:
    async def exits():
        sys.exit(3)
    asyncio.get_running_loop().create_task(exits())
    await asyncio.sleep(0.01)
    return "left"
"""


@pytest.fixture(scope="module", autouse=True)
def project(shared_sandbox: Sandbox, shared_broker: Broker) -> None:
    """Write a flat project whose modules shadow the standard library.

    The broker must start first, because it would otherwise import those modules.
    """
    (shared_sandbox.folder / "tasks.py").write_text(TASKS)
    for name in ("queue", "types", "signal", "selectors", "random", "difflib", "tempfile", "calendar"):
        (shared_sandbox.folder / f"{name}.py").write_text("RULES = {}\n")


@pytest.fixture(scope="module")
def worker(shared_sandbox: Sandbox, shared_broker: Broker) -> Iterator[Process]:
    environ: Mapping[str, str] = {"TQ_TEST_LOG": str(shared_sandbox.folder / "log"), "PYTHONSAFEPATH": "1"}
    worker = shared_sandbox.worker(shared_broker, "tasks", "--concurrency", "8", "--queues", "default", environ=environ)
    worker.start()
    yield worker
    assert worker.stop() == 0


@pytest.mark.parametrize("executor", ["thread", "process", "trio", "asyncio"])
def test_forked_copy_of_a_handler_reports_nothing(
    shared_sandbox: Sandbox, worker: Process, client: Client, executor: str
) -> None:
    others = [client.submit(f"tasks.concurrent_{loop}").id for loop in ("trio", "asyncio")]
    for ending in ("returns", "raises"):
        id = client.submit(
            f"tasks.fork_{executor}", b'{"mode":"%s"}' % ending.encode(), content_type="application/json"
        ).id
        info = client.wait(id, WAIT_S)
        assert (info.state, info.result, info.attempt, info.crashes) == ("completed", b'"%s"' % ending.encode(), 1, 0)
    assert {client.wait(id, WAIT_S).state for id in others} == {"completed"}
    log = shared_sandbox.folder / "log"
    assert not log.exists() or set(log.read_text().splitlines()) <= {"returns", "raises"}
    assert worker.alive


def test_os_exit_fails_only_its_task(worker: Process, client: Client) -> None:
    for executor in ("thread", "trio", "asyncio"):
        info = client.wait(client.submit(f"tasks.ends_{executor}", retry=Retry(max_attempts=1)).id, WAIT_S)
        assert info.error is not None
        assert (info.state, info.crashes, info.error[0]) == ("dead", 0, "SystemExit")
        assert "cannot call os._exit()" in info.error[1]
    assert worker.alive


def test_sys_exit_in_a_background_asyncio_task_does_not_end_the_worker(worker: Process, client: Client) -> None:
    for _ in range(2):
        assert client.wait(client.submit("tasks.leaves_an_exit").id, WAIT_S).result == b'"left"'
    assert worker.alive


@pytest.mark.parametrize("mode", ["sleeps", "spins"])
def test_blocking_handler_is_logged_and_does_not_delay_the_drain(
    shared_sandbox: Sandbox, shared_broker: Broker, client: Client, mode: str
) -> None:
    log = shared_sandbox.folder / f"log-{mode}"
    environ = {"TQ_TEST_LOG": str(log), "PYTHONSAFEPATH": "1"}
    worker = shared_sandbox.worker(
        shared_broker, "tasks", "--queues", "held", "--drain", "1", name=mode, environ=environ
    )
    worker.start()
    other = client.submit("tasks.ends_meanwhile", queue="held").id
    eventually("the other task is running", lambda: client.get(other).state == "running", worker)
    id = client.submit(f"tasks.{mode}", queue="held").id
    eventually("the worker logs the blocking handler", lambda: f"in {mode}: " in worker.tail(), worker)
    assert id in worker.tail()
    Path(f"{log}-go").touch()
    worker.terminate()
    assert worker.wait(10) == 0
    assert client.get(other).result == b'"done"', "the task that finished during the drain must be reported"
    info = client.get(id)
    assert (info.state, info.attempt, info.crashes) == ("pending", 0, 0)
    client.cancel(id)


def test_worker_survives_changes_to_process_state(
    shared_sandbox: Sandbox, shared_broker: Broker, client: Client
) -> None:
    environ = {"TQ_TEST_LOG": str(shared_sandbox.folder / "log-spoils"), "PYTHONSAFEPATH": "1"}
    worker = shared_sandbox.worker(shared_broker, "tasks", "--queues", "spoilt", name="spoilt", environ=environ)
    worker.start()
    assert client.wait(client.submit("tasks.spoils", queue="spoilt").id, WAIT_S).result == b'"spoiled"'
    for _ in range(2):
        info = client.wait(client.submit("tasks.where", queue="spoilt").id, WAIT_S)
        assert info.result == b'"%s"' % bytes(shared_sandbox.folder.resolve())
    eventually(
        "the worker restores its signal handlers", lambda: "restored shutdown signal handlers" in worker.tail(), worker
    )
    assert worker.stop() == 0
