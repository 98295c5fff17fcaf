"""Worker recycling, reloading, resources and queue order, with real processes."""

import signal
import textwrap
from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest

from tests.integration.cluster.processes import Broker, Process, Sandbox, eventually
from tq import TaskSpec
from tq.client.sync_client import Client

ROOT = Path(__file__).parents[4]
WAIT_S = 60.0

MODULE_PRELUDE = """
import os, signal, time
from contextlib import asynccontextmanager
from pathlib import Path
from tq import Middleware, current, resource
from tq.worker.handlers import Handlers
HERE = Path(__file__).parent
def log(text):
    with (HERE / "log").open("a") as file:
        file.write(f"{text}\\n")
"""


@attrs.define
class WorkerRig:
    """A running broker, a queue for one test, and a directory for the user module that the test writes."""

    sandbox: Sandbox
    broker: Broker
    client: Client
    queue: str
    folder: Path
    started: list[Process] = attrs.field(factory=list)

    def write(self, text: str, name: str = "mine.py") -> None:
        (self.folder / name).write_text(MODULE_PRELUDE + textwrap.dedent(text))

    def worker(self, *arguments: str, name: str = "worker", module: str = "mine") -> Process:
        environ = {"PYTHONDONTWRITEBYTECODE": "1"}
        name = f"{self.queue}-{name}"
        options = ["--name", name, "--queues", self.queue, *arguments]
        path = [self.folder, ROOT]
        worker = self.sandbox.worker(self.broker, module, *options, name=name, path=path, environ=environ)
        worker.start()
        self.started.append(worker)
        return worker

    def log(self) -> list[str]:
        path = self.folder / "log"
        return path.read_text().splitlines() if path.exists() else []

    def submit(self, type: str, count: int, payload: bytes = b"") -> list[str]:
        return [
            item.id
            for item in self.client.submit_many([TaskSpec(type=type, payload=payload, queue=self.queue)] * count)
        ]

    def results(self, ids: list[str]) -> list[bytes]:
        infos = [self.client.wait(id, WAIT_S) for id in ids]
        assert {(info.state, info.attempt, info.crashes) for info in infos} == {("completed", 1, 0)}
        return [info.result or b"" for info in infos]


@pytest.fixture
def rig(shared_sandbox: Sandbox, shared_broker: Broker, client: Client, queue: str) -> Iterator[WorkerRig]:
    folder = shared_sandbox.folder / queue
    folder.mkdir()
    rig = WorkerRig(shared_sandbox, shared_broker, client, queue, folder)
    yield rig
    for worker in rig.started:
        worker.kill_group()


# ---- recycling -------------------------------------------------------------------------------------------


def test_max_tasks_restarts_the_worker_in_place_without_losing_tasks(rig: WorkerRig) -> None:
    rig.write("""
        HANDLERS = Handlers()
        GENERATION = os.urandom(4).hex()
        def handler(payload, ctx): return f"{os.getpid()} {GENERATION}".encode()
        async def coroutine(payload, ctx): return handler(payload, ctx)
        HANDLERS.register("thread", handler)
        HANDLERS.register("async", coroutine)
        HANDLERS.register("asyncio", coroutine, executor="asyncio")
    """)
    worker = rig.worker("--max-tasks", "20")
    ids = [id for name in ("thread", "async", "asyncio") for id in rig.submit(name, 20)]
    rows = [result.decode().split() for result in rig.results(ids)]
    assert {int(pid) for pid, _generation in rows} == {worker.pid}
    generations = [generation for _pid, generation in rows]
    assert len(set(generations)) >= 3
    assert max(map(generations.count, generations)) <= 20 + 4, "only running tasks may exceed the limit"
    assert worker.stop() in (0, -signal.SIGTERM), "a restarting worker has no signal handler yet"
    assert [worker for worker in rig.client.workers() if worker.name.startswith(rig.queue)] == []


def test_max_memory_restarts_the_worker(rig: WorkerRig) -> None:
    rig.write("""
        HANDLERS = Handlers()
        GENERATION = os.urandom(4).hex()
        LEAKED = []
        @HANDLERS.handler("leak")
        def leak(payload, ctx):
            LEAKED.append(b"x" * 40_000_000)
            time.sleep(0.25)  # The worker samples its memory use during this sleep.
            return GENERATION.encode()
    """)
    worker = rig.worker("--max-memory-mb", "150", "--concurrency", "1")
    assert len(set(rig.results(rig.submit("leak", 8)))) >= 2
    assert "--max-memory-mb reached" in worker.tail()


def test_child_processes_are_recycled_individually(rig: WorkerRig) -> None:
    rig.write("""
        HANDLERS = Handlers()
        @HANDLERS.handler("child", executor="process")
        def child(payload, ctx): return f"{os.getpid()} {os.getppid()}".encode()
    """)
    worker = rig.worker("--max-tasks", "5", "--concurrency", "2")
    rows = [result.decode().split() for result in rig.results(rig.submit("child", 20))]
    assert {int(parent) for _pid, parent in rows} == {worker.pid}
    pids = [pid for pid, _parent in rows]
    assert len(set(pids)) >= 4
    assert max(map(pids.count, pids)) <= 5
    assert worker.tail().count("session opened") == 1
    assert worker.stop() == 0


def test_signal_during_recycling_stops_the_worker(rig: WorkerRig) -> None:
    rig.write("""
        HANDLERS = Handlers()
        @HANDLERS.handler("quick")
        def quick(payload, ctx): return b""
        @HANDLERS.handler("slow")
        def slow(payload, ctx):
            log("begun")
            while not (HERE / "release").exists():
                time.sleep(0.01)  # The handler polls.
            return b""
    """)
    worker = rig.worker("--max-tasks", "1")
    (slow,) = rig.submit("slow", 1)
    eventually("the task is running", lambda: rig.log() == ["begun"], worker)
    rig.results(rig.submit("quick", 1))
    eventually("the worker awaits its restart", lambda: "for a restart" in worker.tail(), worker)
    worker.terminate()
    (rig.folder / "release").touch()
    assert worker.wait(WAIT_S) == 0
    rig.results([slow])


# ---- reload ----------------------------------------------------------------------------------------------

VERSION = """
    from part import TEXT
    HANDLERS = Handlers()
    @HANDLERS.handler("t")
    def t(payload, ctx): return TEXT
"""


def test_reload_applies_changes_and_survives_import_errors(rig: WorkerRig) -> None:
    rig.write(VERSION)
    rig.write("TEXT = b'one'", "part.py")
    worker = rig.worker("--reload")
    pid = worker.pid

    def wait_for_version(text: bytes) -> None:
        eventually(f"the task returns {text!r}", lambda: rig.results(rig.submit("t", 1)) == [text], worker, WAIT_S)

    wait_for_version(b"one")
    rig.write("TEXT = b'the second'", "part.py")
    wait_for_version(b"the second")
    rig.write("TEXT = b'third", "part.py")
    eventually("the worker logs the syntax error", lambda: "SyntaxError" in worker.tail(), worker, WAIT_S)
    assert "part.py" in worker.tail()
    rig.write("TEXT = b'and on'", "part.py")
    wait_for_version(b"and on")
    rig.write(VERSION.replace("from part", "from new_part"))
    eventually(
        "the worker logs the import error", lambda: "No module named 'new_part'" in worker.tail(), worker, WAIT_S
    )
    rig.write("TEXT = b'found'", "new_part.py")
    wait_for_version(b"found")
    assert worker.pid == pid
    assert worker.stop() == 0


# ---- resources and middleware ----------------------------------------------------------------------------

RESOURCES_MODULE = """
    def make(name):
        def factory():
            log(f"make {name}")
            yield name
            log(f"close {name}")
        return factory

    def make_async(name):
        async def factory():
            log(f"make {name}")
            yield name
            log(f"close {name}")
        return factory

    class Layer(Middleware):
        def before(self, ctx): log(f"before {ctx.type}")
        def after(self, ctx, outcome): log(f"after {ctx.type} {outcome.result.decode()}")

    HANDLERS = Handlers(
        middleware=[Layer()],
        resources={"db": make("db"), "pool": make_async("pool"), "loop": make_async("loop"), "child": make("child")},
    )

    @HANDLERS.handler("thread")
    def thread(payload, ctx, db=resource()):
        assert current() is ctx
        return db.encode()

    @HANDLERS.handler("async")
    async def on_trio(payload, ctx, db=resource(), pool=resource()):
        assert current() is ctx
        return f"{db} {pool}".encode()

    @HANDLERS.handler("asyncio", executor="asyncio")
    async def on_asyncio(payload, ctx, mine=resource("loop")):
        assert current() is ctx
        return mine.encode()

    @HANDLERS.handler("process", executor="process")
    def process(payload, ctx, child=resource()):
        assert current() is ctx
        return child.encode()
"""


def test_resources_and_middleware_serve_each_kind_of_handler(rig: WorkerRig) -> None:
    rig.write(RESOURCES_MODULE)
    worker = rig.worker()
    eventually("the resources are created", lambda: "session opened" in worker.tail(), worker, WAIT_S)
    assert sorted(rig.log()) == ["make child", "make db", "make loop", "make pool"]
    for name, result in (("thread", b"db"), ("async", b"db pool"), ("asyncio", b"loop"), ("process", b"child")):
        assert rig.results(rig.submit(name, 2)) == [result] * 2
        lines = [line for line in rig.log() if name in line.split()]
        assert sorted(lines) == [f"after {name} {result.decode()}"] * 2 + [f"before {name}"] * 2
    assert worker.stop() == 0
    closed = [line for line in rig.log() if line.startswith("close")]
    children = closed.count("close child")
    assert children == rig.log().count("make child")
    assert [line for line in closed if line != "close child"] == ["close loop", "close pool", "close db"]


NO_DATABASE = "make(): raise OSError('no database')"
FAILURES = {
    "thread": (f"def {NO_DATABASE}", "resource 'db': OSError: no database"),
    "async": (f"async def {NO_DATABASE}", "resource 'db': OSError: no database"),
    "asyncio": (f"async def {NO_DATABASE}", "resource 'db': OSError: no database"),
    "process": (
        f"def {NO_DATABASE}",
        "child process failed to start: cannot create resource 'db': OSError: no database",
    ),
    "crashing": ("def make(): os._exit(7)", "exit code 7 during startup"),
}


def test_resource_failure_stops_the_worker_before_it_claims(rig: WorkerRig) -> None:
    (id,) = rig.submit("t", 1)
    workers = {}
    for name, (factory, _text) in FAILURES.items():
        executor = "process" if name == "crashing" else name
        kind = "async def" if executor.startswith("async") else "def"
        text = f"""
            {factory}
            HANDLERS = Handlers(resources={{"db": make}})
            {kind} handler(payload, ctx, db=resource()): return b"ran"
            HANDLERS.register("t", handler, executor="{executor}")
        """
        rig.write(text, f"fails_{name}.py")
        workers[name] = rig.worker(name=name, module=f"fails_{name}")
    for name, (_factory, text) in FAILURES.items():
        assert workers[name].wait(WAIT_S) == 1
        assert text in workers[name].tail()
        assert "Traceback" not in workers[name].tail()
    info = rig.client.get(id)
    assert (info.state, info.attempt, info.history) == ("pending", 0, ())


# ---- queues ----------------------------------------------------------------------------------------------


def test_tasks_are_claimed_by_priority_and_then_by_queue_order(rig: WorkerRig) -> None:
    rig.write("""
        HANDLERS = Handlers()
        @HANDLERS.handler("t")
        def t(payload, ctx):
            log(payload.decode())
            return b""
    """)
    client, ids = rig.client, []
    for queue, priority in (("c", 150), ("b", 150), ("a", 150), ("c", 210), ("a", 20), ("other", 250)):
        payload = f"{queue}{priority}".encode()
        ids.append(client.submit("t", payload, queue=queue, priority=priority).id)
    worker = rig.worker("--queues", "a, b,c,a", "--concurrency", "1")
    rig.results(ids[:-1])
    assert rig.log() == ["c210", "a150", "b150", "c150", "a20"]
    assert client.get(ids[-1]).state == "pending", "the worker must not serve an unlisted queue"
    # A paused queue does not block an idle worker's other queues, and is served again once it is resumed.
    client.pause("a", reason="deploy")
    paused = client.submit("t", b"paused", queue="a", priority=255).id
    rig.results([client.submit("t", b"woken", queue=queue).id for queue in ("b", "c")])
    assert client.get(paused).state == "pending"
    client.resume("a")
    rig.results([paused])
    assert rig.log()[-1] == "paused"
    assert worker.stop() == 0
