"""A complete worker in this process, with real signals, against the real state machine behind a socket."""

import asyncio
import os
import signal
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import trio

from tests.unit.client.fake_broker import CLOSE, FakeBroker
from tests.unit.worker.in_process import Broker, Worker, stop, submit, until_ended
from tq.client.specs import Retry
from tq.client.sync_client import Client
from tq.errors import InternalError, InvalidRequest, ResourceFailed, SessionLost, Unsupported, to_wire
from tq.model.enums import UNSTARTED
from tq.protocol import messages as m
from tq.worker import worker
from tq.worker.attempts import tracker
from tq.worker.attempts.prefetch import PrefetchQueue
from tq.worker.context import Context
from tq.worker.executors.recycling import RecyclingLimits
from tq.worker.handlers import Handlers
from tq.worker.lifecycle import restart_policy


@pytest.fixture
def inside() -> Broker:
    return Broker()


def test_all_executors_run_tasks_and_sigterm_stops_the_worker(inside: Broker) -> None:
    handlers = Handlers()
    handlers.register("thread", lambda payload, ctx: b"thread " + payload)

    async def coroutine(payload: bytes, ctx: Context) -> bytes:
        await trio.sleep(0)
        return b"async " + payload

    async def on_asyncio(payload: bytes, ctx: Context) -> bytes:
        await asyncio.sleep(0)
        return b"asyncio " + payload

    handlers.register("async", coroutine)
    handlers.register("asyncio", on_asyncio, executor="asyncio")
    handlers.register("pid", lambda payload, ctx: None, executor="process")

    with FakeBroker(inside) as broker, Client(broker.address) as client:
        ids = [submit(client, name, b"1") for name in ("thread", "async", "asyncio", "pid")]

        def in_background() -> None:
            infos = [until_ended(client, id) for id in ids]
            assert [info.state for info in infos] == ["completed"] * 4
            assert [info.result for info in infos[:3]] == [b"thread 1", b"async 1", b"asyncio 1"]
            assert int(infos[3].result) != os.getpid()
            stop()

        assert Worker(broker, handlers).run(in_background) == 0
        heartbeat = inside.heartbeats[0]
        assert "draining" not in heartbeat.stats
        assert heartbeat.stats["slots"] == 4
        assert m.DeregisterWorker in map(type, broker.requests), "it took leave"


def test_worker_fails_if_its_heartbeat_thread_keeps_crashing(inside: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    def crash(_reporter: object) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr("tq.worker.base.UsageReporter.__call__", crash)
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: payload)
    with FakeBroker(inside) as broker, pytest.raises(InternalError, match="a bug"):
        Worker(broker, handlers).run(lambda: None)


def test_outcome_is_resent_after_a_lost_connection(inside: Broker) -> None:
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: payload)
    losses = [CLOSE, CLOSE]

    def lose(request: Any) -> Any:
        if isinstance(request, m.TaskResult) and losses:
            inside.machine(request)  # The request is applied, but its reply is lost.
            return losses.pop()
        return None

    inside.intercept = lose
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        id = submit(client, "t", b"once")

        def in_background() -> None:
            assert until_ended(client, id).result == b"once"
            while not (losses == [] and len([r for r in broker.requests if isinstance(r, m.TaskResult)]) == 3):
                threading.Event().wait(0.002)
            stop()

        assert Worker(broker, handlers).run(in_background) == 0
        sessions = {request.session for request in broker.requests if isinstance(request, m.RegisterWorker)}
        assert len(sessions) == 1


def test_drain_finishes_tasks_but_a_second_signal_does_not_wait(inside: Broker) -> None:
    started, go_on = threading.Semaphore(0), threading.Event()

    def handler(payload: bytes, ctx: Context) -> bytes:
        started.release()
        go_on.wait(20)
        return b"done"

    handlers = Handlers()
    handlers.register("t", handler)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        id = submit(client, "t")

        def drain() -> None:
            assert started.acquire(timeout=20)
            stop()
            threading.Event().wait(0.05)
            assert client.get(id).state == "running"
            go_on.set()

        assert Worker(broker, handlers).run(drain) == 0
        assert client.get(id).state == "completed"

        go_on.clear()
        id = submit(client, "t")

        def quit_() -> None:
            assert started.acquire(timeout=20)
            stop()
            os.kill(os.getpid(), signal.SIGINT)

        assert Worker(broker, handlers).run(quit_) == 130
        while client.get(id).state == "running":
            threading.Event().wait(0.002)
        info = client.get(id)
        assert (info.state, info.attempt, info.crashes) == ("pending", 0, 0), "given back, not counted"
        go_on.set()


def test_drain_timeout_releases_tasks(inside: Broker) -> None:
    started = threading.Event()

    async def handler(payload: bytes, ctx: Context) -> None:
        started.set()
        await trio.sleep_forever()

    handlers = Handlers()
    handlers.register("t", handler)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        id = submit(client, "t")

        def in_background() -> None:
            assert started.wait(20)
            stop()

        assert Worker(broker, handlers, drain_ms=50).run(in_background) == 0
        info = client.get(id)
        assert (info.state, info.attempt, info.crashes) == ("pending", 0, 0)


def test_session_lost_on_a_heartbeat_is_reopened(inside: Broker) -> None:
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: payload)
    lost: list[bytes] = []
    renewed = threading.Event()

    def end_the_first(request: Any) -> Any:
        if isinstance(request, m.Heartbeat) and not lost:
            lost.append(request.session)
            return m.ErrorReply(request.rid, to_wire(SessionLost("ended")))
        if isinstance(request, m.RegisterWorker) and lost and request.session != lost[0]:
            renewed.set()
        return None

    inside.intercept = end_the_first
    with FakeBroker(inside) as broker, Client(broker.address) as client:

        def in_background() -> None:
            assert renewed.wait(20)
            id = submit(client, "t", b"on")
            assert until_ended(client, id).result == b"on"
            stop()

        assert Worker(broker, handlers).run(in_background) == 0


def test_rejected_registration_stops_the_worker(inside: Broker) -> None:
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: None)

    def refuse(request: Any) -> Any:
        if isinstance(request, m.RegisterWorker):
            return m.ErrorReply(request.rid, to_wire(InvalidRequest.of("queues", "!", "no such name")))
        return None

    inside.intercept = refuse
    with FakeBroker(inside) as broker, pytest.raises(InvalidRequest, match="no such name"):
        Worker(broker, handlers).run(lambda: None)


def test_incompatible_broker_stops_the_worker() -> None:
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: None)

    class Old(FakeBroker):
        def _respond_to_all(self, sock: Any, connection: Any) -> bool:
            hello = connection.next_event()
            if isinstance(hello, m.Hello):
                sock.sendall(connection.send(m.ErrorReply(hello.rid, to_wire(Unsupported("speaks version 9")))))
            return False

    with Old(lambda request: None) as broker, pytest.raises(Unsupported, match="version 9"):
        Worker(broker, handlers).run(lambda: None)


# ---- lives -----------------------------------------------------------------------------------------------


def test_task_limit_drains_and_restarts(inside: Broker) -> None:
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: payload)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        ids = [submit(client, "t", b"%d" % number) for number in range(30)]
        for _ in range(3):
            assert (
                Worker(broker, handlers, slots=2, recycling=RecyclingLimits(tasks_max=5)).run(lambda: None)
                == worker.RESTART
            )
            assert m.DeregisterWorker in map(type, broker.requests), "it took leave"
        infos = [client.get(id) for id in ids]
        done = [number for number, info in enumerate(infos) if info.state == "completed"]
        assert 15 <= len(done) <= 15 + 3, "those that ran at the end of a life end in it"
        assert all(infos[number].result == b"%d" % number for number in done)
        assert {(info.state, info.attempt, info.crashes) for info in infos} == {("completed", 1, 0), ("pending", 0, 0)}


def test_signal_cancels_a_pending_restart(inside: Broker) -> None:
    started, go_on = threading.Event(), threading.Event()

    def slow(payload: bytes, ctx: Context) -> None:
        started.set()
        go_on.wait(20)

    handlers = Handlers()
    handlers.register("slow", slow)
    handlers.register("quick", lambda payload, ctx: None)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        id = submit(client, "slow")

        def in_background() -> None:
            assert started.wait(20)
            until_ended(client, submit(client, "quick"))
            stop()
            go_on.set()

        assert Worker(broker, handlers, recycling=RecyclingLimits(tasks_max=1)).run(in_background) == 0
        assert client.get(id).state == "completed"


def test_memory_limit_restarts(inside: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "MEMORY_POLL_S", 0.01)
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: None)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        ids = [submit(client, "t") for _ in range(3)]
        assert (
            Worker(broker, handlers, recycling=RecyclingLimits(memory_bytes_max=1)).run(lambda: None) == worker.RESTART
        )
        assert "completed" in {client.get(id).state for id in ids}, "one task in each life at least"


def test_stuck_slots_restart_the_worker(inside: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restart_policy, "STUCK_MS", 1)
    monkeypatch.setattr(tracker, "STOP_GRACE_MS", 0)
    is_over = threading.Event()
    handlers = Handlers()
    handlers.register("hangs", lambda payload, ctx: is_over.wait(60) and None)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        for _ in range(50):  # On a busy machine, some time out before they start.
            client.submit("hangs", timeout=0.1, retry=Retry(max_attempts=1))
        assert Worker(broker, handlers, slots=2, drain_ms=0).run(lambda: None) == worker.RESTART
        is_over.set()


def test_lock_that_an_interrupt_left_locked_restarts_the_worker(
    inside: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other slots are free, and the drain period does not delay the restart."""
    monkeypatch.setattr(restart_policy, "SUSPICION_MS", 1)
    monkeypatch.setattr(restart_policy, "BLOCKED_MS_MAX", 1)
    lock, is_locked = threading.Lock(), threading.Event()

    def leaks(payload: bytes, ctx: Context) -> None:
        lock.acquire()
        is_locked.set()
        while True:
            ctx.wait_cancelled(1)

    def needs_lock(payload: bytes, ctx: Context) -> None:
        with lock:
            pass

    handlers = Handlers()
    handlers.register("leaks", leaks)
    handlers.register("needs-lock", needs_lock)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        ids = []

        def in_background() -> None:
            while not is_locked.wait(0.5):  # On a busy machine, a task can time out before it starts.
                client.submit("leaks", timeout=0.3, retry=Retry(max_attempts=1))
            ids.append(submit(client, "needs-lock"))

        assert Worker(broker, handlers, drain_ms=3_600_000).run(in_background) == worker.RESTART
        lock.release()
        info = client.get(ids[0])
        assert (info.state, info.attempt, info.crashes) == ("pending", 0, 0)


def test_task_limit_is_postponed_for_a_long_task_if_no_replacement_can_start(
    inside: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restart_policy, "PAUSE_MS_MIN", 1)
    started, go_on = threading.Event(), threading.Event()

    def long(payload: bytes, ctx: Context) -> None:
        started.set()
        go_on.wait(60)

    handlers = Handlers()
    handlers.register("long", long)
    handlers.register("quick", lambda payload, ctx: None)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        id = submit(client, "long")

        def in_background() -> None:
            assert started.wait(20)
            for _ in range(3):
                until_ended(client, submit(client, "quick"))
            go_on.set()

        assert (
            Worker(broker, handlers, drain_ms=0, recycling=RecyclingLimits(tasks_max=1)).run(in_background)
            == worker.RESTART
        )
        assert client.get(id).state == "completed"


def test_hung_handler_does_not_prevent_a_restart(inside: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    """The exit timer forces the restart."""
    monkeypatch.setattr(tracker, "STOP_GRACE_MS", 0)
    started, is_over = threading.Event(), threading.Event()
    codes: list[int] = []

    async def hangs(payload: bytes, ctx: Context) -> None:
        started.set()
        while not is_over.is_set():
            try:
                await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                continue

    def end(code: int) -> None:
        codes.append(code)
        is_over.set()

    def quick(payload: bytes, ctx: Context) -> None:
        assert started.wait(20)

    handlers = Handlers()
    handlers.register("hangs", hangs, executor="asyncio")
    handlers.register("quick", quick)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        client.submit("hangs", timeout=1, retry=Retry(max_attempts=1))
        submit(client, "quick")
        assert Worker(broker, handlers, drain_ms=0, recycling=RecyclingLimits(tasks_max=1), hangs=end).run(
            lambda: None
        ) == (worker.RESTART)
    assert codes[:1] == [worker.RESTART]


def test_restart_behind_a_blocked_loop_uses_only_the_culprits_attempt(inside: Broker) -> None:
    started, is_blocking, is_over = threading.Event(), threading.Event(), threading.Event()
    codes: list[int] = []

    def bystander(payload: bytes, ctx: Context) -> None:
        started.set()
        is_over.wait(20)

    async def blocks(payload: bytes, ctx: Context) -> None:
        is_blocking.set()
        is_over.wait(20)
        await trio.sleep_forever()

    handlers = Handlers()
    handlers.register("bystander", bystander)
    handlers.register("blocks", blocks)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        running = Worker(broker, handlers, hangs=codes.append)

        def in_background() -> None:
            other = submit(client, "bystander")
            assert started.wait(20)
            culprit = client.submit("blocks", retry=Retry(max_attempts=1)).id
            assert is_blocking.wait(20)
            running.worker.restart_now("the loop is blocked", culprit_id=str(culprit))
            assert codes == [worker.RESTART]
            assert client.get(culprit).state == "dead"
            info = client.get(other)
            assert (info.state, info.attempt, info.crashes) == ("pending", 0, 0)
            is_over.set()

        running.run(in_background)


def test_failing_resource_stops_the_worker_before_connecting(inside: Broker) -> None:
    def failing() -> None:
        raise OSError("refused")

    log: list[str] = []

    def first() -> Iterator[None]:
        yield
        log.append("closed")

    handlers = Handlers(resources={"first": first, "db": failing})
    handlers.register("t", lambda payload, ctx: None)
    with FakeBroker(inside) as broker:
        with pytest.raises(ResourceFailed, match="'db': OSError: refused"):
            Worker(broker, handlers).run(lambda: None)
        assert broker.connections == 0
        assert log == ["closed"]


def test_prefetched_tasks_behind_a_blocked_loop_are_released(inside: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    # Only the first claim prefetches. A blocked loop could not read the reply to a later one.
    capacities = iter([100])
    monkeypatch.setattr(PrefetchQueue, "capacity", lambda self, now_ms: next(capacities, 0))
    handlers = Handlers()
    holds, go_on = threading.Event(), threading.Event()

    async def quick(payload: bytes, ctx: Context) -> None:
        return None

    async def hold(payload: bytes, ctx: Context) -> None:
        holds.set()
        assert go_on.wait(20)

    handlers.register("quick", quick)
    handlers.register("hold", hold)
    with FakeBroker(inside) as broker, Client(broker.address) as client:
        held = submit(client, "hold")
        behind = [submit(client, "quick") for _ in range(100)]

        def in_background() -> None:
            assert holds.wait(20)
            while any(client.get(id).state != "pending" for id in behind):
                threading.Event().wait(0.01)
            assert client.get(held).state == "running"
            go_on.set()
            for id in (held, *behind):
                info = until_ended(client, id)
                assert (info.state, info.attempt, info.crashes) == ("completed", 1, 0)
            stop()

        assert Worker(broker, handlers, slots=1).run(in_background) == 0
    reports = [item for request in broker.requests if isinstance(request, m.TaskResult) for item in request.items]
    assert len({id for id, _fence, outcome, *_body in reports if outcome == UNSTARTED}) == len(behind)
