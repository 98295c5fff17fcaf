"""Real workers and a real broker: what is promised when processes die, tasks are cancelled, and signals come."""

from __future__ import annotations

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

MODULE = "tests.integration.cluster.worker_handlers"
ROOT = Path(__file__).parents[3]
WAIT_S = 60.0


@attrs.define
class Field:
    """A broker that runs, a queue for this test alone, and workers on demand."""

    ground: Sandbox
    broker: Broker
    client: Client
    queue: str
    started: list[Process] = attrs.field(factory=list)

    def worker(self, *arguments: str, name: str = "worker") -> Process:
        name = f"{self.queue}-{name}"
        worker = a_worker(self.ground, self.broker, name, "--queues", self.queue, *arguments)
        self.started.append(worker)
        return worker

    def workers(self) -> list[WorkerInfo]:
        """Of this test, that the cluster knows."""
        return [worker for worker in self.client.workers() if worker.name.startswith(self.queue)]

    def submit(self, type: str, payload: bytes = b"", **options: Any) -> str:
        return self.client.submit(type, payload, queue=self.queue, **options).id

    def marks(self, event: str, id: str) -> list[list[int]]:
        """[attempt, crashes, fence, pid] of each time a handler of this task has marked the event."""
        path = self.ground.folder / f"{event}-{id}"
        if not path.exists():
            return []
        return [[int(word) for word in line.split()] for line in path.read_text().splitlines()]

    def until_marked(self, event: str, id: str, worker: Process, times: int = 1) -> list[list[int]]:
        eventually(f"{event} {id}", lambda: len(self.marks(event, id)) >= times, worker, WAIT_S)
        return self.marks(event, id)

    def release(self) -> None:
        (self.ground.folder / f"release-{self.queue}").touch()

    def outcomes(self, id: str) -> list[str]:
        return [attempt.outcome for attempt in self.client.get(id).history]

    def end_of(self, id: str) -> TaskInfo:
        return self.client.wait(id, WAIT_S)


def a_worker(ground: Sandbox, broker: Broker, name: str, *arguments: str) -> Process:
    environ = {"TQ_TEST_FOLDER": str(ground.folder)}
    worker = ground.worker(broker, MODULE, "--name", name, *arguments, name=name, path=[ROOT], environ=environ)
    worker.start()
    return worker


@pytest.fixture
def field(shared_ground: Sandbox, shared_broker: Broker, client: Client, queue: str) -> Iterator[Field]:
    field = Field(shared_ground, shared_broker, client, queue)
    yield field
    for worker in field.started:
        worker.kill_group()


@pytest.fixture
def lone_field(ground: Sandbox, queue: str) -> Iterator[Field]:
    """Whose broker may be killed."""
    broker = ground.broker(SHORT_LEASES)
    broker.start_ready()
    with Client(broker.address) as client:
        yield Field(ground, broker, client, queue)


@pytest.fixture(scope="module")
def worker(request: pytest.FixtureRequest, shared_ground: Sandbox, shared_broker: Broker) -> Iterator[Process]:
    """One for all tests that leave it as it was; it serves the queues of those."""
    mine = [item for item in request.session.items if item.path == request.path]
    queues = {item.name[:100] for item in mine if "worker" in getattr(item, "fixturenames", ())}
    worker = a_worker(
        shared_ground, shared_broker, "shared", "--concurrency", "8", "--queues", ",".join(sorted(queues))
    )
    yield worker
    assert worker.stop() == 0


def test_each_kind_of_handler_does_its_work(field: Field) -> None:
    worker = field.worker("--concurrency", "8")
    types = ["echo", "thread", "noisy-process", "asyncio"]
    ids = [field.submit(name, name.encode()) for name in types for _ in range(5)]
    assert [field.end_of(id).result for id in ids] == [name.encode() for name in types for _ in range(5)]
    (known,) = field.workers()
    assert (known.name, known.info["pid"], known.info["slots"]) == (worker.name, worker.pid, 8)
    eventually("a heartbeat that counts them", lambda: field.workers()[0].stats.get("completed") == 20, worker)
    stats = field.workers()[0].stats
    assert stats["rss_bytes"] > 10_000_000
    assert stats["processes"] > 1
    assert worker.stop() == 0
    assert field.workers() == []


def test_types_that_no_worker_has_stay_in_their_queue(field: Field, worker: Process) -> None:
    other = field.submit("nobody-has-this")
    mine = field.submit("echo", b"x")
    assert field.end_of(mine).state == "completed"
    assert field.client.get(other).state == "pending"
    assert field.client.get(other).attempt == 0


def test_a_task_of_a_killed_worker_is_done_by_another_under_a_higher_fence(field: Field) -> None:
    first = field.worker(name="first")
    id = field.submit("hold")
    field.until_marked("begun", id, first)
    first.kill()
    second = field.worker(name="second")
    begun = field.until_marked("begun", id, second, times=2)
    field.release()
    info = field.end_of(id)
    assert (info.state, info.attempt, info.crashes) == ("completed", 1, 1)
    assert begun[1][2] > begun[0][2]
    assert info.fence == begun[1][2]


def test_heartbeats_keep_leases_over_many_terms_even_when_a_handler_holds_the_loop(
    field: Field, worker: Process
) -> None:
    held = field.submit("hold")
    field.until_marked("begun", held, worker)
    blocking = field.submit("block", b"4")  # the lease is 1.5 s
    assert field.end_of(blocking).result == b"done"
    field.release()
    for id in (held, blocking):
        info = field.end_of(id)
        assert (info.state, info.attempt, info.crashes) == ("completed", 1, 0)
        assert len(field.marks("begun", id)) == 1


def test_a_child_that_crashes_costs_its_attempt_alone_and_each_time_is_poison(field: Field, worker: Process) -> None:
    other = field.submit("hold")
    field.until_marked("begun", other, worker)
    id, poison = field.submit("segfault", b"2"), field.submit("segfault", b"99")
    info = field.end_of(id)
    assert (info.state, info.result, info.attempt, info.crashes) == ("completed", b"survived", 1, 2)
    info = field.end_of(poison)
    assert (info.state, info.reason, info.crashes) == ("dead", "poison", 3)
    assert worker.alive
    field.release()
    assert (field.end_of(other).state, field.end_of(other).crashes) == ("completed", 0)


def test_a_blocked_asyncio_loop_holds_up_neither_leases_nor_other_tasks(field: Field, worker: Process) -> None:
    id = field.submit("block-asyncio")
    field.until_marked("begun", id, worker)
    others = [field.submit(name, b"on") for name in ("echo", "thread", "noisy-process")]
    assert [field.end_of(other).result for other in others] == [b"on"] * 3
    behind = field.submit("asyncio", b"behind")
    patience(worker, 3.5)  # the lease is 1.5 s
    assert field.client.get(id).state == "running"
    field.release()
    for ended in (id, behind):
        info = field.end_of(ended)
        assert (info.state, info.attempt, info.crashes) == ("completed", 1, 0)


STOPPABLE = ["hold", "hold-async", "hold-asyncio", "hold-process"]


def test_running_tasks_are_cancelled_in_each_kind_of_executor(field: Field, worker: Process) -> None:
    ids = {name: field.submit(name) for name in STOPPABLE}
    for id in ids.values():
        field.until_marked("begun", id, worker)
    begun = time.monotonic()
    for name, id in ids.items():
        assert field.client.cancel(id, grace=1 if name == "hold-process" else 30) == "cancelling"
    for id in ids.values():
        field.until_marked("stopped", id, worker)
        assert field.end_of(id).state == "cancelled"
    assert time.monotonic() - begun < 25, "the grace of those that stop was waited for"
    after = field.submit("echo", b"on")
    assert field.end_of(after).result == b"on"


def test_attempts_that_run_too_long_are_stopped_and_counted(field: Field, worker: Process) -> None:
    ids = {name: field.submit(name, timeout=0.3, retry=Retry(max_attempts=1)) for name in STOPPABLE}
    for name, id in ids.items():
        if name != "hold-process":  # whose child may be killed before it has begun
            field.until_marked("stopped", id, worker)
        info = field.end_of(id)
        assert (info.state, info.attempt, info.crashes) == ("dead", 1, 0)
        begun = [outcome for outcome in field.outcomes(id) if outcome != "released"]  # while a child loads its module
        assert begun == ["timed_out"]
    eventually(
        "the slots are free",
        lambda: {one.name: one for one in field.client.workers()}["shared"].stats.get("running") == 0,
        worker,
    )


def test_a_thread_that_does_not_stop_keeps_its_slot_and_is_seen(field: Field) -> None:
    worker = field.worker("--concurrency", "2")
    id = field.submit("deaf")
    field.until_marked("begun", id, worker)
    assert field.client.cancel(id, grace=0.2) == "cancelling"
    assert field.end_of(id).state == "cancelled"
    eventually("it says so", lambda: "still occupies its slot" in worker.tail(), worker)
    eventually("it is counted", lambda: field.workers()[0].stats.get("stuck") == 1, worker)
    assert field.end_of(field.submit("echo", b"on")).result == b"on", "the other slot works on"


def test_a_worker_that_stood_still_is_told_that_its_leases_are_lost(field: Field) -> None:
    first = field.worker(name="first")
    id = field.submit("hold")
    field.until_marked("begun", id, first)
    first.pause()
    second = field.worker(name="second")
    field.until_marked("begun", id, second, times=2)
    first.resume()
    field.until_marked("lost", id, first)
    field.release()
    info = field.end_of(id)
    fences = [mark[2] for mark in field.marks("begun", id)]  # one may have waited for the first worker, and begun late
    assert (info.state, info.fence) == ("completed", max(fences))
    assert info.crashes >= len(fences) - 1  # more where a lease ran out before its handler began
    eventually("it works on", lambda: len(field.workers()) == 2, first)


def test_sigterm_lets_running_tasks_end_and_claims_no_more(field: Field) -> None:
    worker = field.worker()
    running = field.submit("hold")
    field.until_marked("begun", running, worker)
    worker.terminate()
    eventually("it drains", lambda: "draining" in worker.tail(), worker)
    later = field.submit("echo")
    field.release()
    assert worker.wait(WAIT_S) == 0
    assert field.client.get(running).state == "completed"
    assert field.client.get(later).state == "pending"
    assert field.workers() == []


def test_a_worker_that_is_killed_within_its_drain_costs_its_tasks_nothing(field: Field) -> None:
    """As by a container that is given less time than the drain: no deployment may lead to the poison mark."""
    worker = field.worker("--drain", "60", "--concurrency", "8")
    ids = [field.submit(name) for name in ("hold", "hold-async", "hold-process")]
    for id in ids:
        field.until_marked("begun", id, worker)
    worker.terminate()
    eventually("it says so", lambda: field.workers()[0].stats.get("draining") == 1, worker)
    worker.kill()
    for id in ids:
        eventually("it is back", lambda id=id: field.client.get(id).state == "pending", field.broker)  # type: ignore[misc]
        assert (field.client.get(id).attempt, field.client.get(id).crashes) == (0, 0)


def test_what_does_not_end_while_draining_goes_back_uncounted(field: Field) -> None:
    worker = field.worker("--drain", "0.3", "--concurrency", "8")
    ids = [field.submit(name) for name in (*STOPPABLE, "deaf")]
    for id in ids:
        field.until_marked("begun", id, worker)
    worker.terminate()
    assert worker.wait(WAIT_S) == 0
    for id in ids:
        info = field.client.get(id)
        assert (info.state, info.attempt, info.crashes) == ("pending", 0, 0)


@pytest.mark.parametrize("type_", ["hold-process", "deaf", "block"])
def test_the_second_signal_quits_whatever_the_handlers_do(field: Field, type_: str) -> None:
    worker = field.worker()
    id = field.submit(type_, b"600")
    field.until_marked("begun", id, worker)
    worker.terminate()
    if type_ == "block":
        patience(worker, 0.3)  # its loop cannot say that it drains
    else:
        eventually("it drains", lambda: "draining" in worker.tail(), worker)
    begun = time.monotonic()
    os.kill(worker.pid, signal.SIGINT)
    assert worker.wait(WAIT_S) == 130
    assert time.monotonic() - begun < 10
    if type_ != "block":
        eventually("given back", lambda: field.client.get(id).state == "pending", field.broker)
        assert field.client.get(id).crashes == 0


def test_children_do_not_outlive_a_killed_worker(field: Field) -> None:
    worker = field.worker()
    id = field.submit("hold-process")
    ((_attempt, _crashes, _fence, pid),) = field.until_marked("begun", id, worker)
    worker.kill()
    eventually("the child is gone", lambda: not Path(f"/proc/{pid}").exists(), field.broker)


def test_a_killed_broker_comes_back_and_the_work_goes_on(lone_field: Field) -> None:
    field = lone_field
    worker = field.worker()
    held = field.submit("hold")
    field.until_marked("begun", held, worker)
    field.broker.kill()
    field.release()  # the handler ends while nobody listens
    field.broker.start_ready()
    info = field.end_of(held)
    assert (info.state, info.result, info.attempt, info.crashes) == ("completed", b"released", 1, 0)
    ids = [field.submit("echo", b"%d" % n) for n in range(20)]
    assert [field.end_of(id).result for id in ids] == [b"%d" % n for n in range(20)]
    assert worker.tail().count("session opened") == 1, "the session is in the log, it outlives the broker"


def test_a_broker_that_stops_in_order_loses_nothing_either(lone_field: Field) -> None:
    field = lone_field
    worker = field.worker("--concurrency", "16")
    ids = [
        item.id for item in field.client.submit_many([TaskSpec(type="thread", queue=field.queue) for _ in range(500)])
    ]
    field.broker.stop()
    field.broker.start_ready()
    infos = [field.end_of(id) for id in ids]
    assert {info.state for info in infos} == {"completed"}
    assert {info.crashes for info in infos} == {0}
    assert worker.alive


def test_a_worker_started_before_its_broker_waits_for_it(ground: Sandbox) -> None:
    broker = ground.broker(SHORT_LEASES)
    worker = ground.worker(broker, "tq.samples")
    worker.start()
    eventually("it says that nobody is there", lambda: "not connected" in worker.tail(), worker)
    broker.start_ready()
    with Client(broker.address) as client:
        assert client.wait(client.submit("echo", b"hi").id, WAIT_S).result == b"hi"
        assert client.wait(client.submit("compute", b"1000").id, WAIT_S).result == b"168"
        info = client.wait(client.submit("fail", b"fatal: broken").id, WAIT_S)
        assert info.error is not None
        assert info.error[:2] == ("tq.verdicts.Fatal", "broken")
        assert "samples.py" in info.error[2]
    assert worker.stop() == 0


def test_a_worker_that_cannot_begin_says_why(ground: Sandbox) -> None:
    broker = ground.broker()
    cases = [
        ("no.such.module", [], "find module 'no.such.module'"),
        ("tq.limits", [], "'app' or 'HANDLERS'"),
        ("tq.samples", ["--queues", " , "], "--queues is empty"),
        ("tq.samples", ["--log-level", "loud"], "--log-level 'loud'"),
    ]
    workers = [
        ground.worker(broker, module, *arguments, name=f"w{number}")
        for number, (module, arguments, _text) in enumerate(cases)
    ]
    for worker in workers:
        worker.start()
    for worker, (_module, _arguments, text) in zip(workers, cases, strict=True):
        assert worker.wait(WAIT_S) == 2
        assert text in worker.tail()
        assert "Traceback" not in worker.tail()


def patience(process: Process, seconds: float) -> None:
    """Time itself is what is tested."""
    end = time.monotonic() + seconds
    eventually("time passes", lambda: time.monotonic() > end, process)
