"""The automatic tries of paused tasks make way for other tasks, and slow replays still recover."""

import asyncio
from typing import Any

import anyio
import pytest

from tests.unit.durable.deployment import Deployment, concurrently, work
from tq import App, Retry, sleep, step
from tq.testing import memory_broker
from tq.worker.attempts.side_channel import IdleTries

RUNTIMES = pytest.mark.parametrize("runtime", ["trio", "asyncio"])


class Backlogged(Deployment):
    """A worker with queued tasks, on which a paused task has its longest try while another one has the allowance."""

    def __init__(self, runtime: Any) -> None:
        super().__init__(runtime)
        self.tries = 4
        self.idle_tries = IdleTries()
        self.idle_tries.allow(b"other", 1_000_000, self.now)

    def allow_idle_try(self, context: Any, idle_ms: int) -> bool:
        return self.idle_tries.allow(context.id_bytes, idle_ms, self.now_ms())

    def has_backlog(self) -> bool:
        return True


@RUNTIMES
@pytest.mark.parametrize("branches", [1, 5])
@pytest.mark.parametrize(("tries", "seconds"), [(0, 10), (4, 0)])
def test_only_a_paused_task_gives_up_early(runtime: Any, branches: int, tries: int, seconds: int) -> None:
    task, name = Backlogged(runtime), "old"

    async def job() -> None:
        slots = anyio.Semaphore(2)

        async def branch() -> None:
            async with slots:
                await work(name)

        await concurrently(*[branch] * branches)

    task.completes(job)
    name, task.tries = "new", tries
    task.pauses(job)
    assert task.duration_s == pytest.approx(seconds, abs=0.5)


def test_held_thread_gives_up_early(monkeypatch: pytest.MonkeyPatch) -> None:
    task = Backlogged("trio")
    task.completes(lambda: step(abs)(1))
    started_ms = task.now

    def has_backlog() -> bool:
        task.now += 1_000
        return True

    monkeypatch.setattr(task, "has_backlog", has_backlog)
    task.pauses(lambda: step(abs)(2))
    assert task.now - started_ms <= 2_000


@RUNTIMES
def test_reordered_steps_are_replayed_after_the_usual_delay(runtime: Any) -> None:
    task, names = Backlogged(runtime), ["a", "b"]

    async def job() -> list[str]:
        return [await work(name) for name in names]

    task.completes(job)
    names.reverse()
    assert task.completes(job) == ["b", "a"]
    assert task.duration_s == pytest.approx(5, abs=0.5)


@RUNTIMES
def test_busy_branch_keeps_its_time(runtime: Any) -> None:
    task = Backlogged(runtime)

    async def slow() -> None:
        await anyio.sleep(100)
        await work("recorded")

    async def job() -> None:
        await concurrently(slow, lambda: work("new"))

    task.completes(slow)
    task.completes(job)
    assert task.duration_s == pytest.approx(100, abs=1)


def test_call_from_an_unseen_source_recovers_once_the_allowance_is_free() -> None:
    task = Backlogged("asyncio")

    async def old() -> None:
        await work("recorded")

    async def job() -> None:
        asyncio.get_running_loop().call_later(30, lambda: asyncio.ensure_future(old()))
        await work("new")

    task.completes(old)
    task.pauses(job)
    task.now += 5_000_000
    task.completes(job)


def test_paused_tasks_do_not_starve_a_healthy_task() -> None:
    app, name = App(runtime="asyncio"), "old"

    @app.durable_task(name="reconcile")
    async def reconcile() -> None:
        await work(name)
        await sleep(60)

    @app.task(name="reboot")
    async def reboot() -> None: ...

    with memory_broker() as broker:
        broker.use(app)
        broker.worker(app, concurrency=2)
        handles = [reconcile.submit() for _ in range(8)]
        broker.advance(30)
        name = "new"
        broker.advance(80)
        for _ in range(6):
            reboot.submit().result(timeout=5)
            broker.advance(30)
        assert all(handle.status().divergence for handle in handles)


@pytest.mark.parametrize("timeout", [3, 30, 120])
def test_paused_task_with_a_timeout_uses_no_attempts(timeout):
    calls = []

    def release(step_name):
        app = App(runtime="asyncio")

        @step(name=step_name)
        async def hold() -> None:
            calls.append(step_name)

        @app.durable_task(name="book", timeout=timeout, retry=Retry(max_attempts=1))
        async def book() -> str:
            await hold()
            await sleep(60)
            return "booked"

        return app, book

    (old, book), (new, _book) = release("hold"), release("renamed")
    with memory_broker() as broker:
        broker.use(old)
        worker = broker.worker(old)
        handle = book.submit()
        broker.advance(20)
        worker.stop()
        worker = broker.worker(new)
        broker.advance(900)
        worker.stop()
        broker.worker(old)
        broker.advance(1000)
        assert (handle.result(), calls) == ("booked", ["hold"])


@pytest.mark.parametrize(("timeout", "setup_s", "branch_s"), [(10, 8.5, 0.8), (40, 0, 19)])
def test_slow_replay_that_fits_its_timeout_keeps_its_order(timeout, setup_s, branch_s):
    app, delays = App(runtime="asyncio"), {"setup": 0, "a": 0}

    @app.durable_task(name="book", timeout=timeout, retry=Retry(max_attempts=1))
    async def book() -> list[str]:
        order = []

        async def branch(name: str) -> None:
            if delays.get(name):
                await asyncio.sleep(delays[name])
            order.append(await work(name))

        await asyncio.sleep(delays["setup"])
        await asyncio.gather(branch("a"), branch("b"))
        await work("".join(order))
        delays.update(setup=setup_s, a=branch_s)
        await sleep(60)
        return order

    with memory_broker() as broker:
        broker.run(app)
        assert book.submit().result(timeout=600) == ["a", "b"]
