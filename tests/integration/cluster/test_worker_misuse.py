"""Handlers that do to their process what they should not: it costs their own task at most, in every executor."""

from __future__ import annotations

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

app = App()

def log(text):
    with open(os.environ["TQ_TEST_LOG"], "a") as file:
        file.write(text + "\\n")

def fork(way):
    if os.fork():
        os.wait()
        return way
    os.close(2)
    current().progress(99)
    if way == "raises":
        raise ValueError("in the copy")
    return "of the copy"

@app.task
def fork_thread(way: str) -> str:
    return fork(way)

@app.task(executor="process")
def fork_process(way: str) -> str:
    return fork(way)

@app.task
async def fork_trio(way: str) -> str:
    said = fork(way)
    await trio.sleep(0)
    log(said)
    return said

@app.task(runtime="asyncio")
async def fork_asyncio(way: str) -> str:
    said = fork(way)
    await asyncio.sleep(0)
    log(said)
    return said

@app.task
async def beside_trio() -> None:
    pid = os.getpid()
    for _ in range(200):
        await trio.sleep(0.001)
        if os.getpid() != pid:
            log("another task went on in the copy")

@app.task(runtime="asyncio")
async def beside_asyncio() -> None:
    pid = os.getpid()
    for _ in range(200):
        await asyncio.sleep(0.001)
        if os.getpid() != pid:
            log("another task went on in the copy")

@app.task
async def spoils() -> str:
    # on the main thread, where it can do most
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
    time.sleep(1000)  # a mistake: a coroutine that blocks its loop

@app.task(queue="held", runtime="asyncio")
async def spins() -> None:
    log("spins")
    while True:
        pass

@app.task(queue="held")
def ends_meanwhile() -> str:
    while not os.path.exists(os.environ["TQ_TEST_LOG"] + "-go"):
        time.sleep(0.01)  # a handler that polls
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
def project(shared_ground: Sandbox, shared_broker: Broker) -> None:
    """A flat one, with modules that are named like Python's own. The broker runs by then: it would find them."""
    (shared_ground.folder / "tasks.py").write_text(TASKS)
    for name in ("queue", "types", "signal", "selectors", "random", "difflib", "tempfile", "calendar"):
        (shared_ground.folder / f"{name}.py").write_text("RULES = {}\n")


@pytest.fixture(scope="module")
def worker(shared_ground: Sandbox, shared_broker: Broker) -> Iterator[Process]:
    environ: Mapping[str, str] = {"TQ_TEST_LOG": str(shared_ground.folder / "log"), "PYTHONSAFEPATH": "1"}
    worker = shared_ground.worker(shared_broker, "tasks", "--concurrency", "8", "--queues", "default", environ=environ)
    worker.start()
    yield worker
    assert worker.stop() == 0


@pytest.mark.parametrize("executor", ["thread", "process", "trio", "asyncio"])
def test_a_copy_made_by_fork_says_nothing_for_the_worker(
    shared_ground: Sandbox, worker: Process, client: Client, executor: str
) -> None:
    others = [client.submit(f"tasks.beside_{loop}").id for loop in ("trio", "asyncio")]
    for way in ("returns", "raises"):
        id = client.submit(f"tasks.fork_{executor}", b'{"way":"%s"}' % way.encode(), content_type="application/json").id
        info = client.wait(id, WAIT_S)
        assert (info.state, info.result, info.attempt, info.crashes) == ("completed", b'"%s"' % way.encode(), 1, 0)
    assert {client.wait(id, WAIT_S).state for id in others} == {"completed"}
    log = shared_ground.folder / "log"
    assert not log.exists() or set(log.read_text().splitlines()) <= {"returns", "raises"}
    assert worker.alive


def test_who_would_end_the_process_fails_alone(worker: Process, client: Client) -> None:
    for executor in ("thread", "trio", "asyncio"):
        info = client.wait(client.submit(f"tasks.ends_{executor}", retry=Retry(max_attempts=1)).id, WAIT_S)
        assert info.error is not None
        assert (info.state, info.crashes, info.error[0]) == ("dead", 0, "SystemExit")
        assert "cannot call os._exit()" in info.error[1]
    assert worker.alive


def test_an_exit_that_a_task_of_asyncio_leaves_behind_does_not_end_the_worker(worker: Process, client: Client) -> None:
    for _ in range(2):
        assert client.wait(client.submit("tasks.leaves_an_exit").id, WAIT_S).result == b'"left"'
    assert worker.alive


@pytest.mark.parametrize("way", ["sleeps", "spins"])
def test_a_handler_that_holds_its_loop_is_named_and_does_not_outlast_the_drain(
    shared_ground: Sandbox, shared_broker: Broker, client: Client, way: str
) -> None:
    log = shared_ground.folder / f"log-{way}"
    environ = {"TQ_TEST_LOG": str(log), "PYTHONSAFEPATH": "1"}
    worker = shared_ground.worker(
        shared_broker, "tasks", "--queues", "held", "--drain", "1", name=way, environ=environ
    )  # fmt: skip
    worker.start()
    other = client.submit("tasks.ends_meanwhile", queue="held").id
    eventually("the other runs", lambda: client.get(other).state == "running", worker)
    id = client.submit(f"tasks.{way}", queue="held").id
    eventually("it is named", lambda: f"in {way}: " in worker.tail(), worker)
    assert id in worker.tail()
    Path(f"{log}-go").touch()
    worker.terminate()
    assert worker.wait(10) == 0
    assert client.get(other).result == b'"done"', "it had ended in time"
    info = client.get(id)
    assert (info.state, info.attempt, info.crashes) == ("pending", 0, 0)
    client.cancel(id)


def test_what_a_handler_does_to_the_worker_keeps_it_from_nothing(
    shared_ground: Sandbox, shared_broker: Broker, client: Client
) -> None:
    environ = {"TQ_TEST_LOG": str(shared_ground.folder / "log-spoils"), "PYTHONSAFEPATH": "1"}
    worker = shared_ground.worker(shared_broker, "tasks", "--queues", "spoilt", name="spoilt", environ=environ)
    worker.start()
    assert client.wait(client.submit("tasks.spoils", queue="spoilt").id, WAIT_S).result == b'"spoiled"'
    for _ in range(2):
        info = client.wait(client.submit("tasks.where", queue="spoilt").id, WAIT_S)
        assert info.result == b'"%s"' % bytes(shared_ground.folder.resolve())
    eventually("signals are taken back", lambda: "restored shutdown signal handlers" in worker.tail(), worker)
    assert worker.stop() == 0
