"""The history that the broker begins for an attempt that it cuts off lets the task unwind, and counts as no work."""

import asyncio

import pytest

from tq import App, Debounce, Fatal, Middleware, Retry, RetryAfter, group, step
from tq.testing import memory_broker

ONCE = Retry(max_attempts=1)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


@pytest.mark.parametrize("newer_s", [2, 20])
def test_newer_debounced_task_does_not_replace_an_unwinding(broker, newer_s):
    class Outage(Middleware):
        async def around_async(self, ctx, call_next):
            runs.append(ctx.id)
            if len(runs) == 2:
                raise RetryAfter(30)
            return await call_next()

    app, runs, closed = App(runtime="asyncio", worker_middleware=[Outage()]), [], []

    @step(name="close")
    async def close(version: int) -> None:
        closed.append(version)

    @app.durable_task(name="sync", unique=Debounce("key", 1), deadline=50)
    async def sync(version: int) -> None:
        try:
            if version == 1:
                await asyncio.Event().wait()
        finally:
            await close(version)

    broker.run(app)
    sync.submit(1)
    broker.advance(47 + newer_s)
    sync.submit(2)
    broker.advance(600)
    assert closed == [1, 2]


def test_run_after_a_crash_pays_its_rate_limit(broker):
    app, runs = App(runtime="asyncio"), []

    @app.durable_task(name="call", limits=[app.limit("api", rate="1/h burst 1")])
    async def call() -> None:
        runs.append(1)
        await asyncio.Event().wait()

    broker.use(app)
    worker = broker.worker(app)
    call.submit()
    broker.advance(1)
    worker.kill()
    broker.run(app)
    broker.advance(600)
    assert runs == [1]


@pytest.mark.roles(app="operator", reason="retries a workflow")
def test_workflow_retry_gives_a_timed_out_task_the_results_of_retried_members(broker):
    app, faults = App(runtime="asyncio"), {"member", "total"}

    @app.task(name="member")
    def member(number: int) -> int:
        if number == 2 and "member" in faults:
            raise Fatal("down")
        return number

    @app.durable_task(name="total", timeout=5, retry=ONCE)
    async def total(numbers: list[int]) -> int:
        if "total" in faults:
            await asyncio.Event().wait()
        return sum(numbers)

    broker.run(app)
    handle = group([member.task(1), member.task(2)], failed="skip").then(total).submit()
    broker.advance(120)
    faults.clear()
    handle.retry()
    assert handle.result(timeout=120) == 3


def test_failure_after_a_timeout_does_not_keep_a_newer_submission_from_replacing_the_arguments(broker):
    app, amounts = App(runtime="asyncio"), []

    @app.durable_task(name="order", unique="key", timeout=1, retry=Retry(backoff_base=60, jitter=0))
    async def order(amount: int) -> None:
        amounts.append(amount)
        if len(amounts) == 1:
            await asyncio.Event().wait()
        if amount < 0:
            raise ConnectionError

    broker.run(app)
    order.submit(-1)
    broker.advance(70)
    order.submit(1)
    broker.advance(600)
    assert amounts == [-1, -1, 1]


def test_unwinding_waits_for_the_handler_of_an_earlier_attempt(broker):
    app, log = App(runtime="asyncio"), []

    @step(name="close")
    async def close() -> None:
        log.append("close")

    @step(name="write")
    async def write() -> None:
        log.append("write")
        stop_s = 20 if log == ["write"] else 1
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(stop_s)
            log.append("stopped")

    @app.durable_task(name="order", timeout=5, retry=Retry(max_attempts=2, backoff_base=1))
    async def order() -> None:
        try:
            await write()
        finally:
            await close()

    broker.run(app)
    order.submit()
    broker.advance(120)
    assert log == ["write", "write", "stopped", "stopped", "close"]
