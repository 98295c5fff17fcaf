"""Simulated workers: running tasks, and being killed, frozen or stopped."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from tests.unit.testing.handlers import CallLog, create_handlers
from tq import Context, Middleware, Retry, Stopped
from tq.calls.resource_marker import resource
from tq.errors import ConfigError, ResourceFailed
from tq.testing import cluster, memory_broker
from tq.worker.handlers import Handlers


def test_killed_worker_loses_its_task_to_another() -> None:
    call_log = CallLog()
    with memory_broker(lease=10) as broker:
        first = broker.worker(create_handlers(call_log), name="first")
        submitted = broker.client.submit("nap", b"3")
        broker.advance(1)
        assert first.running == [submitted.id]
        first.kill()
        assert not first.is_up
        broker.worker(create_handlers(call_log), name="second")
        broker.advance(5)
        assert broker.client.get(submitted.id).state == "running", "its lease is not over"
        info = broker.client.wait(submitted.id, 60)
        assert (info.state, info.crashes, info.attempt) == ("completed", 1, 1)
        assert [line[0] for line in call_log.entries] == ["nap", "cancelled", "nap", "woke"]


def test_kill_after_handling_runs_the_task_twice() -> None:
    call_log = CallLog()
    with memory_broker(lease=10) as broker:
        broker.worker(create_handlers(call_log)).kill("handled")
        submitted = broker.client.submit("echo", b"x")
        broker.run_until_idle()
        assert call_log.entries == [("echo", b"x", 1, 0)]
        assert broker.client.get(submitted.id).state == "running"
        broker.worker(create_handlers(call_log))
        assert broker.client.wait(submitted.id, 60).result == b"x"
        assert call_log.entries == [("echo", b"x", 1, 0), ("echo", b"x", 1, 1)]


def test_kill_from_a_handler_stops_that_handler() -> None:
    steps: list[str] = []
    registry = Handlers()

    @registry.handler("dies")
    def dies(payload: bytes, ctx: Context) -> bytes:
        steps.append("before")
        if ctx.crashes == 0:
            workers[0].kill()
        steps.append("after")
        return b"done"

    with memory_broker(lease=5) as broker:
        workers = [broker.worker(registry), broker.worker(registry)]
        workers[1].freeze()
        submitted = broker.client.submit("dies")
        broker.run_until_idle()
        assert steps == ["before"]
        workers[1].thaw()
        assert broker.client.wait(submitted.id, 60).result == b"done"
        assert steps == ["before", "before", "after"]


def test_repeated_crashes_make_a_task_poison() -> None:
    registry = Handlers()

    @registry.handler("dies")
    def dies(payload: bytes, ctx: Context) -> None:
        workers[-1].kill()

    with memory_broker(lease=2) as broker:
        submitted = broker.client.submit("dies")
        workers = []
        for _ in range(10):
            workers.append(broker.worker(registry))
            broker.advance(10)
        info = broker.client.get(submitted.id)
        assert (info.state, info.reason) == ("dead", "poison")


@pytest.mark.slow
def test_heartbeats_renew_a_long_handlers_lease() -> None:
    for make in (memory_broker, cluster):
        with make(lease=4) as simulation:
            worker = simulation.worker(create_handlers(CallLog()))
            submitted = simulation.client.submit("nap", b"60")
            info = simulation.client.wait(submitted.id, 100)
            assert (info.state, info.crashes) == ("completed", 0)
            assert worker.stats["completed"] == 1
            assert simulation.client.workers()[0].name == worker.name


def test_frozen_worker_loses_its_task() -> None:
    call_log = CallLog()
    with memory_broker(lease=5) as broker:
        slow = broker.worker(create_handlers(call_log), name="slow")
        submitted = broker.client.submit("nap", b"2")
        broker.advance(1)
        slow.freeze()
        broker.worker(create_handlers(call_log), name="quick")
        info = broker.client.wait(submitted.id, 60)
        assert info.crashes == 1
        slow.thaw()
        broker.advance(10)
        assert slow.stats["completed"] + slow.stats["stopped"] == 1
        assert broker.client.get(submitted.id).fence == info.fence
        again = broker.client.submit("echo")
        broker.client.wait(again.id, 10)


def test_frozen_worker_starts_nothing() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        worker = broker.worker(create_handlers(call_log))
        worker.freeze()
        submitted = broker.client.submit("echo", b"x")
        broker.advance(5)
        assert call_log.entries == []
        worker.thaw()
        assert broker.client.wait(submitted.id, 5).result == b"x"


def test_stop_drains() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        worker = broker.worker(create_handlers(call_log))
        running = broker.client.submit("nap", b"10")
        broker.advance(1)
        worker.stop()
        assert not worker.is_up
        assert broker.client.get(running.id).state == "completed"
        later = broker.client.submit("echo")
        broker.advance(5)
        assert broker.client.get(later.id).state == "pending"
        assert broker.client.workers() == []


def test_stop_releases_unfinished_tasks() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        worker = broker.worker(create_handlers(call_log))
        running = broker.client.submit("nap", b"1000")
        broker.advance(1)
        worker.stop()
        info = broker.client.get(running.id)
        assert (info.state, info.crashes) == ("pending", 0)
        assert ("cancelled", b"1000") in call_log.entries


@pytest.mark.parametrize("type", ["nap", "doze"])
def test_cancellation_reaches_a_coroutine(type: str) -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        broker.worker(create_handlers(call_log))
        submitted = broker.client.submit(type, b"1000")
        broker.advance(1)
        assert broker.client.cancel(submitted.id, wait=30) == "cancelled"
        assert call_log.entries == [(type, b"1000"), ("cancelled", b"1000")]


@pytest.mark.parametrize("type", ["nap", "doze"])
def test_timeout_stops_a_coroutine(type: str) -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        broker.worker(create_handlers(call_log))
        submitted = broker.client.submit(type, b"1000", timeout=5, retry=Retry(max_attempts=1))
        info = broker.client.wait(submitted.id, 60)
        assert (info.state, [row.outcome for row in info.history]) == ("dead", ["timed_out"])
        broker.advance(1)
        assert call_log.entries == [(type, b"1000"), ("cancelled", b"1000")]


def test_concurrency_limits_running_tasks() -> None:
    with memory_broker() as broker:
        worker = broker.worker(create_handlers(CallLog()), concurrency=2)
        for _ in range(5):
            broker.client.submit("nap", b"10")
        broker.advance(1)
        assert len(worker.running) == 2
        broker.advance(30)
        assert worker.stats["completed"] == 5


def test_middleware_and_resources_are_applied() -> None:
    seen: list[Any] = []

    class Layer(Middleware):
        def before(self, ctx: Context) -> None:
            seen.append(("before", ctx.type))

    def pool() -> Iterator[str]:
        seen.append("open")
        yield "pool"
        seen.append("closed")

    async def apool() -> AsyncIterator[str]:
        seen.append("aopen")
        yield "apool"
        seen.append("aclosed")

    registry = Handlers(middleware=[Layer()], resources={"pool": pool, "apool": apool})

    @registry.handler("plain", executor="process")
    def plain(payload: bytes, ctx: Context, pool: str = resource("pool")) -> bytes:
        return pool.encode()

    @registry.handler("coroutine")
    async def coroutine(payload: bytes, ctx: Context, apool: str = resource("apool")) -> bytes:
        return apool.encode()

    with memory_broker() as broker:
        broker.worker(registry)
        ids = [broker.client.submit(name).id for name in ("plain", "coroutine")]
        assert [broker.client.wait(id, 5).result for id in ids] == [b"pool", b"apool"]
    assert seen == ["open", "aopen", ("before", "plain"), ("before", "coroutine"), "aclosed", "closed"]


def test_failing_resource_is_reported() -> None:
    async def broken() -> str:
        raise OSError("no such host")

    def missing() -> str:
        raise OSError("no such file")

    for factory, kind in ((broken, "async"), (missing, "plain")):
        registry = Handlers(resources={"it": factory})
        if kind == "async":

            @registry.handler("x")
            async def aneeds(payload: bytes, ctx: Context, it: str = resource("it")) -> None: ...
        else:

            @registry.handler("x")
            def needs(payload: bytes, ctx: Context, it: str = resource("it")) -> None: ...

        with memory_broker() as broker, pytest.raises(ResourceFailed, match="no such"):
            broker.worker(registry)


def test_mismatched_middleware_is_rejected() -> None:
    class Half(Middleware):
        def around(self, ctx: Context, call_next: Any) -> Any:
            return call_next()

    registry = create_handlers(CallLog())
    registry.worker_middleware.append(Half())
    with memory_broker() as broker, pytest.raises(ConfigError, match="around_async"):
        broker.worker(registry)


def test_notes_contain_the_log_events() -> None:
    with memory_broker() as broker:
        worker = broker.worker(create_handlers(CallLog()))
        broker.client.submit("fail", b"so sad", retry=Retry(max_attempts=1))
        broker.run_until_idle()
        assert [event for event, _ in worker.log_events] == ["session opened", "attempt failed"]
        assert worker.log_events[1][1]["error"] == "ValueError: so sad"
        assert repr(worker) == "<Worker worker-1 running, 0 running>"


def test_stopped_is_not_recorded_as_an_error() -> None:
    caught: list[BaseException] = []
    registry = Handlers()

    @registry.handler("waits")
    def waits(payload: bytes, ctx: Context) -> None:
        try:
            ctx.wait_cancelled(1_000)
        except Stopped as stopped:
            caught.append(stopped)
            raise

    with memory_broker() as broker:
        broker.worker(registry)
        submitted = broker.client.submit("waits", timeout=10, retry=Retry(max_attempts=1))
        info = broker.client.wait(submitted.id, 100)
        assert info.state == "dead"
        broker.advance(1)
        assert len(caught) == 1
        assert broker.errors == []
