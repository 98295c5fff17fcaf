"""Real workers and a real broker: crashes, cancellation, timeouts and signals."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Broker, Process, Sandbox, eventually
from tq import Retry, TaskSpec
from tq.client.models import TaskInfo, WorkerInfo
from tq.client.sync_client import Client

MODULE = "tests.integration.cluster.workers.worker_handlers"
ROOT = Path(__file__).parents[4]
WAIT_S = 60.0


@attrs.define
class WorkerRig:
    """A running broker, a queue for one test, and a factory of workers."""

    sandbox: Sandbox
    broker: Broker
    client: Client
    queue: str
    started: list[Process] = attrs.field(factory=list)

    def worker(self, *arguments: str, name: str = "worker") -> Process:
        name = f"{self.queue}-{name}"
        worker = start_worker(self.sandbox, self.broker, name, "--queues", self.queue, *arguments)
        self.started.append(worker)
        return worker

    def workers(self) -> list[WorkerInfo]:
        """Return this test's registered workers."""
        return [worker for worker in self.client.workers() if worker.name.startswith(self.queue)]

    def submit(self, type: str, payload: bytes = b"", **options: Any) -> str:
        return self.client.submit(type, payload, queue=self.queue, **options).id

    def marks(self, event: str, id: str) -> list[list[int]]:
        """Return the attempt, crash count, fencing token and PID of each time that the task recorded ``event``."""
        path = self.sandbox.folder / f"{event}-{id}"
        if not path.exists():
            return []
        return [[int(value) for value in line.split()] for line in path.read_text().splitlines()]

    def wait_for_mark(self, event: str, id: str, worker: Process, times: int = 1) -> list[list[int]]:
        eventually(f"{event} {id}", lambda: len(self.marks(event, id)) >= times, worker, WAIT_S)
        return self.marks(event, id)

    def release(self) -> None:
        (self.sandbox.folder / f"release-{self.queue}").touch()

    def outcomes(self, id: str) -> list[str]:
        return [attempt.outcome for attempt in self.client.get(id).history]

    def wait_for_task(self, id: str) -> TaskInfo:
        return self.client.wait(id, WAIT_S)


def start_worker(sandbox: Sandbox, broker: Broker, name: str, *arguments: str) -> Process:
    environ = {"TQ_TEST_FOLDER": str(sandbox.folder)}
    worker = sandbox.worker(broker, MODULE, "--name", name, *arguments, name=name, path=[ROOT], environ=environ)
    worker.start()
    return worker


@pytest.fixture
def rig(shared_sandbox: Sandbox, shared_broker: Broker, client: Client, queue: str) -> Iterator[WorkerRig]:
    rig = WorkerRig(shared_sandbox, shared_broker, client, queue)
    yield rig
    for worker in rig.started:
        worker.kill_group()


@pytest.fixture
def private_rig(sandbox: Sandbox, queue: str) -> Iterator[WorkerRig]:
    """A rig with its own broker, which the test may kill."""
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    with Client(broker.address) as client:
        yield WorkerRig(sandbox, broker, client, queue)


@pytest.fixture(scope="module")
def worker(request: pytest.FixtureRequest, shared_sandbox: Sandbox, shared_broker: Broker) -> Iterator[Process]:
    """A worker that serves the queues of all tests that use this fixture. Those tests must leave it running."""
    module_items = [item for item in request.session.items if item.path == request.path]
    queues = {item.name[:100] for item in module_items if "worker" in getattr(item, "fixturenames", ())}
    worker = start_worker(
        shared_sandbox, shared_broker, "shared", "--concurrency", "8", "--queues", ",".join(sorted(queues))
    )
    yield worker
    assert worker.stop() == 0


def test_handlers_run_in_each_executor(rig: WorkerRig) -> None:
    worker = rig.worker("--concurrency", "8")
    types = ["echo", "thread", "noisy-process", "asyncio"]
    ids = [rig.submit(name, name.encode()) for name in types for _ in range(5)]
    assert [rig.wait_for_task(id).result for id in ids] == [name.encode() for name in types for _ in range(5)]
    (registered,) = rig.workers()
    assert (registered.name, registered.info["pid"], registered.info["slots"]) == (worker.name, worker.pid, 8)
    eventually("a heartbeat reports the completed tasks", lambda: rig.workers()[0].stats.get("completed") == 20, worker)
    stats = rig.workers()[0].stats
    assert stats["rss_bytes"] > 10_000_000
    assert stats["processes"] > 1
    assert worker.stop() == 0
    assert rig.workers() == []


def test_unhandled_types_stay_queued(rig: WorkerRig, worker: Process) -> None:
    other = rig.submit("nobody-has-this")
    handled = rig.submit("echo", b"x")
    assert rig.wait_for_task(handled).state == "completed"
    assert rig.client.get(other).state == "pending"
    assert rig.client.get(other).attempt == 0


def test_task_of_a_killed_worker_reruns_with_a_higher_fencing_token(rig: WorkerRig) -> None:
    first = rig.worker(name="first")
    id = rig.submit("hold")
    rig.wait_for_mark("begun", id, first)
    first.kill()
    second = rig.worker(name="second")
    starts = rig.wait_for_mark("begun", id, second, times=2)
    rig.release()
    info = rig.wait_for_task(id)
    assert (info.state, info.attempt, info.crashes) == ("completed", 1, 1)
    assert starts[1][2] > starts[0][2]
    assert info.fence == starts[1][2]


def test_heartbeats_renew_leases_while_a_handler_blocks_the_loop(rig: WorkerRig, worker: Process) -> None:
    held = rig.submit("hold")
    rig.wait_for_mark("begun", held, worker)
    blocking = rig.submit("block", b"4")  # The lease is 1.5 s.
    assert rig.wait_for_task(blocking).result == b"done"
    rig.release()
    for id in (held, blocking):
        info = rig.wait_for_task(id)
        assert (info.state, info.attempt, info.crashes) == ("completed", 1, 0)
        assert len(rig.marks("begun", id)) == 1


def test_child_crash_affects_only_its_task_and_repeated_crashes_poison_it(rig: WorkerRig, worker: Process) -> None:
    other = rig.submit("hold")
    rig.wait_for_mark("begun", other, worker)
    id, poison = rig.submit("segfault", b"2"), rig.submit("segfault", b"99")
    info = rig.wait_for_task(id)
    assert (info.state, info.result, info.attempt, info.crashes) == ("completed", b"survived", 1, 2)
    info = rig.wait_for_task(poison)
    assert (info.state, info.reason, info.crashes) == ("dead", "poison", 3)
    assert worker.alive
    rig.release()
    assert (rig.wait_for_task(other).state, rig.wait_for_task(other).crashes) == ("completed", 0)


def test_blocked_asyncio_loop_does_not_block_leases_or_other_executors(rig: WorkerRig, worker: Process) -> None:
    id = rig.submit("block-asyncio")
    rig.wait_for_mark("begun", id, worker)
    others = [rig.submit(name, b"on") for name in ("echo", "thread", "noisy-process")]
    assert [rig.wait_for_task(other).result for other in others] == [b"on"] * 3
    queued = rig.submit("asyncio", b"behind")
    let_time_pass(worker, 3.5)  # The lease is 1.5 s.
    assert rig.client.get(id).state == "running"
    rig.release()
    for task_id in (id, queued):
        info = rig.wait_for_task(task_id)
        assert (info.state, info.attempt, info.crashes) == ("completed", 1, 0)


STOPPABLE = ["hold", "hold-async", "hold-asyncio", "hold-process"]


def test_running_tasks_are_cancelled_in_each_kind_of_executor(rig: WorkerRig, worker: Process) -> None:
    ids = {name: rig.submit(name) for name in STOPPABLE}
    for id in ids.values():
        rig.wait_for_mark("begun", id, worker)
    for name, id in ids.items():
        assert rig.client.cancel(id, grace=1 if name == "hold-process" else 2 * WAIT_S) == "cancelling"
    for id in ids.values():
        rig.wait_for_mark("stopped", id, worker)
        assert rig.wait_for_task(id).state == "cancelled"
    after = rig.submit("echo", b"on")
    assert rig.wait_for_task(after).result == b"on"


def test_timed_out_attempts_are_stopped_and_counted(rig: WorkerRig, worker: Process) -> None:
    ids = {name: rig.submit(name, timeout=0.3, retry=Retry(max_attempts=1)) for name in STOPPABLE}
    for name, id in ids.items():
        if name != "hold-process":  # The child process may be killed before the handler starts.
            rig.wait_for_mark("stopped", id, worker)
        info = rig.wait_for_task(id)
        assert (info.state, info.attempt, info.crashes) == ("dead", 1, 0)
        # A task can be released while a child process is importing its module.
        outcomes = [outcome for outcome in rig.outcomes(id) if outcome != "released"]
        assert outcomes == ["timed_out"]
    eventually(
        "the slots are free",
        lambda: {row.name: row for row in rig.client.workers()}["shared"].stats.get("running") == 0,
        worker,
    )


def test_stuck_thread_keeps_its_slot_and_is_reported(rig: WorkerRig) -> None:
    worker = rig.worker("--concurrency", "2")
    id = rig.submit("unstoppable")
    rig.wait_for_mark("begun", id, worker)
    assert rig.client.cancel(id, grace=0.2) == "cancelling"
    assert rig.wait_for_task(id).state == "cancelled"
    eventually("the worker logs the stuck thread", lambda: "still occupies its slot" in worker.tail(), worker)
    eventually("the stuck thread is counted", lambda: rig.workers()[0].stats.get("stuck") == 1, worker)
    assert rig.wait_for_task(rig.submit("echo", b"on")).result == b"on", "the other slot must keep working"


def test_resumed_worker_learns_that_its_leases_are_lost(rig: WorkerRig) -> None:
    first = rig.worker(name="first")
    id = rig.submit("hold")
    rig.wait_for_mark("begun", id, first)
    first.pause()
    second = rig.worker(name="second")
    rig.wait_for_mark("begun", id, second, times=2)
    first.resume()
    rig.wait_for_mark("lost", id, first)
    rig.release()
    info = rig.wait_for_task(id)
    # An attempt may have been leased to the paused worker, and started late.
    fences = [mark[2] for mark in rig.marks("begun", id)]
    assert (info.state, info.fence) == ("completed", max(fences))
    assert info.crashes >= len(fences) - 1  # A lease can also expire before its handler starts.
    eventually("the resumed worker registers again", lambda: len(rig.workers()) == 2, first)


def test_sigterm_finishes_running_tasks_and_stops_claiming(rig: WorkerRig) -> None:
    worker = rig.worker()
    running = rig.submit("hold")
    rig.wait_for_mark("begun", running, worker)
    worker.terminate()
    eventually("the worker is draining", lambda: "draining" in worker.tail(), worker)
    later = rig.submit("echo")
    rig.release()
    assert worker.wait(WAIT_S) == 0
    assert rig.client.get(running).state == "completed"
    assert rig.client.get(later).state == "pending"
    assert rig.workers() == []


def test_kill_during_a_drain_is_not_counted_as_a_crash(rig: WorkerRig) -> None:
    """A container's grace period can be shorter than the drain. Deployments must never poison a task."""
    worker = rig.worker("--drain", "60", "--concurrency", "8")
    ids = [rig.submit(name) for name in ("hold", "hold-async", "hold-process")]
    for id in ids:
        rig.wait_for_mark("begun", id, worker)
    worker.terminate()
    eventually("the worker reports that it is draining", lambda: rig.workers()[0].stats.get("draining") == 1, worker)
    worker.kill()
    for id in ids:
        eventually("the task is pending again", lambda id=id: rig.client.get(id).state == "pending", rig.broker)  # type: ignore[misc]
        assert (rig.client.get(id).attempt, rig.client.get(id).crashes) == (0, 0)


def test_tasks_that_outlast_the_drain_are_released_uncounted(rig: WorkerRig) -> None:
    worker = rig.worker("--drain", "0.3", "--concurrency", "8")
    ids = [rig.submit(name) for name in (*STOPPABLE, "unstoppable")]
    for id in ids:
        rig.wait_for_mark("begun", id, worker)
    worker.terminate()
    assert worker.wait(WAIT_S) == 0
    for id in ids:
        info = rig.client.get(id)
        assert (info.state, info.attempt, info.crashes) == ("pending", 0, 0)


@pytest.mark.parametrize("type_", ["hold-process", "unstoppable", "block"])
def test_second_signal_exits_regardless_of_the_handlers(rig: WorkerRig, type_: str) -> None:
    worker = rig.worker("--drain", "10m", "--max-blocked", "0")
    id = rig.submit(type_, b"600")
    rig.wait_for_mark("begun", id, worker)
    worker.terminate()
    if type_ == "block":
        let_time_pass(worker, 0.3)  # The blocked event loop cannot log that the worker is draining.
    else:
        eventually("the worker is draining", lambda: "draining" in worker.tail(), worker)
    os.kill(worker.pid, signal.SIGINT)
    assert worker.wait(WAIT_S) == 130
    if type_ != "block":
        eventually("the task is released", lambda: rig.client.get(id).state == "pending", rig.broker)
        assert rig.client.get(id).crashes == 0


def test_children_do_not_outlive_a_killed_worker(rig: WorkerRig) -> None:
    worker = rig.worker()
    id = rig.submit("hold-process")
    ((_attempt, _crashes, _fence, pid),) = rig.wait_for_mark("begun", id, worker)
    worker.kill()
    eventually("the child process exits", lambda: not Path(f"/proc/{pid}").exists(), rig.broker)


def test_work_resumes_after_a_broker_kill(private_rig: WorkerRig) -> None:
    rig = private_rig
    worker = rig.worker()
    held = rig.submit("hold")
    rig.wait_for_mark("begun", held, worker)
    rig.broker.kill()
    rig.release()  # The handler finishes while the broker is down.
    rig.broker.start_ready()
    info = rig.wait_for_task(held)
    assert (info.state, info.result, info.attempt, info.crashes) == ("completed", b"released", 1, 0)
    ids = [rig.submit("echo", b"%d" % n) for n in range(20)]
    assert [rig.wait_for_task(id).result for id in ids] == [b"%d" % n for n in range(20)]
    assert worker.tail().count("session opened") == 1, "the session must survive the broker restart"


def test_graceful_broker_restart_loses_no_tasks(private_rig: WorkerRig) -> None:
    rig = private_rig
    worker = rig.worker("--concurrency", "16")
    ids = [item.id for item in rig.client.submit_many([TaskSpec(type="thread", queue=rig.queue) for _ in range(500)])]
    rig.broker.stop()
    rig.broker.start_ready()
    infos = [rig.wait_for_task(id) for id in ids]
    assert {info.state for info in infos} == {"completed"}
    assert {info.crashes for info in infos} == {0}
    assert worker.alive


def test_worker_started_before_its_broker_waits_for_it(sandbox: Sandbox) -> None:
    broker = sandbox.broker(SHORT_LEASES)
    worker = sandbox.worker(broker, "tq.samples")
    worker.start()
    eventually("the worker logs that it is not connected", lambda: "not connected" in worker.tail(), worker)
    broker.start_ready()
    with Client(broker.address) as client:
        assert client.wait(client.submit("echo", b"hi").id, WAIT_S).result == b"hi"
        assert client.wait(client.submit("compute", b"1000").id, WAIT_S).result == b"168"
        info = client.wait(client.submit("fail", b"fatal: broken").id, WAIT_S)
        assert info.error is not None
        assert info.error[:2] == ("tq.verdicts.Fatal", "broken")
        assert "samples.py" in info.error[2]
    assert worker.stop() == 0


def test_worker_reports_startup_errors(sandbox: Sandbox) -> None:
    broker = sandbox.broker()
    cases = [
        ("no.such.module", [], "find module 'no.such.module'"),
        ("tq.limits", [], "'app' or 'HANDLERS'"),
        ("tq.samples", ["--queues", " , "], "--queues is empty"),
        ("tq.samples", ["--log-level", "loud"], "--log-level 'loud'"),
    ]
    workers = [
        sandbox.worker(broker, module, *arguments, name=f"w{number}")
        for number, (module, arguments, _text) in enumerate(cases)
    ]
    for worker in workers:
        worker.start()
    for worker, (_module, _arguments, text) in zip(workers, cases, strict=True):
        assert worker.wait(WAIT_S) == 2
        assert text in worker.tail()
        assert "Traceback" not in worker.tail()


def let_time_pass(process: Process, seconds: float) -> None:
    """Wait for ``seconds``, in tests whose subject is elapsed time."""
    deadline = time.monotonic() + seconds
    eventually("time passes", lambda: time.monotonic() > deadline, process)
