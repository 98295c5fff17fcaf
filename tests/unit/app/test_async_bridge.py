"""Requests from coroutines on trio and asyncio use the loop's own client, or else the blocking client's connection."""

import asyncio
import sys
import threading
import warnings
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import anyio
import anyio.lowlevel
import anyio.to_thread
import pytest

from tests.support.blocking_waits import ablock_for, block_for
from tests.unit.app.rig import Worker
from tests.unit.client.fake_broker import FakeBroker
from tq import App, BrokerUnavailable, TaskFailed, WaitTimeout
from tq.client.async_client import AsyncClient
from tq.client.io import sync_driver
from tq.errors import InvalidState
from tq.testing import inline


def double(n: int) -> int:
    return 2 * n


async def fails(n: int) -> int:
    raise ValueError(n)


def run(backend: str, function: Any, *args: Any) -> Any:
    return anyio.run(function, *args, backend=backend)


@pytest.mark.parametrize("is_open", [True, False], ids=["async with app", "threads"])
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_submit_and_wait_from_a_coroutine(app: App, worker: Worker, backend: str, is_open: bool) -> None:
    task = app.task(name="t")(double)
    bad = app.task(name="f", give_up_on=Exception)(fails)

    async def run_all() -> None:
        handle = await task.asubmit(21)
        many = await task.options(queue="q").asubmit_many([(1,), {"n": 2}])
        broken = await bad.asubmit(1)
        cancelled = await task.options(delay=60).asubmit(1)
        with pytest.raises(WaitTimeout):
            await handle.aresult(0)
        await anyio.to_thread.run_sync(worker.run)
        assert await handle.aresult(5) == 42
        assert [await one.aresult(5) for one in many] == [2, 4]
        assert (await handle.astatus()).state == "completed"
        assert (await many[0].aexplain()).facts["queue"] == "q"
        assert await cancelled.acancel(wait=5) == "cancelled"
        assert await cancelled.aretry(delay=5) == "scheduled"
        with pytest.raises(TaskFailed, match="ValueError: 1"):
            await broken.aresult(5)

    async def opened() -> None:
        outside = app.async_client
        async with app:
            assert app.async_client is not outside
            await run_all()
        assert app.async_client is outside

    run(backend, opened if is_open else run_all)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_async_with_blocks_can_be_nested(app: App, backend: str) -> None:
    async def nested() -> None:
        async with app:
            outer = app.async_client
            async with app:
                assert app.async_client is not outer
            assert app.async_client is outer
            await app.task(name="t")(double).asubmit(1)

    run(backend, nested)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_blocks_of_two_coroutines_can_overlap(app: App, backend: str) -> None:
    """Each closes its own client, and requests work while either block is open."""
    task = app.task(name="t")(double)

    async def hold(entered: anyio.Event, until: anyio.Event, left: anyio.Event) -> None:
        async with app:
            entered.set()
            await until.wait()
            await task.asubmit(1)
        left.set()

    async def both() -> None:
        events = [[anyio.Event() for _ in range(3)] for _ in range(2)]
        with anyio.fail_after(20):
            async with anyio.create_task_group() as group:
                for own_events in events:
                    group.start_soon(hold, *own_events)
                    await own_events[0].wait()
                for _, until, left in events:  # The first to enter exits first.
                    until.set()
                    await left.wait()
        assert app.async_client is outside

    outside = app.async_client
    run(backend, both)


def test_another_asyncio_task_can_exit_the_block(app: App) -> None:
    """A pytest-asyncio fixture starts in one task and ends in another."""
    task = app.task(name="t")(double)

    async def fixture() -> AsyncIterator[None]:
        async with app:
            yield

    async def next_of(steps: AsyncIterator[None]) -> bool:
        return await anext(steps, "over") == "over"

    async def uses_client() -> str:
        assert isinstance(app.async_client, AsyncClient)
        return (await task.asubmit(1)).outcome

    steps = fixture()
    with asyncio.Runner() as runner:
        assert not runner.run(next_of(steps))
        assert runner.run(uses_client()) == "created"
        assert runner.run(next_of(steps))


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_wait_does_not_use_the_shared_thread_limiter(app: App, worker: Worker, backend: str) -> None:
    task = app.task(name="t")(double)

    async def wait() -> None:
        anyio.to_thread.current_default_thread_limiter().total_tokens = 1
        handle = await task.asubmit(1)
        with anyio.fail_after(20):
            async with anyio.create_task_group() as group:
                group.start_soon(handle.aresult)
                for _ in range(5):
                    await anyio.lowlevel.checkpoint()
                await anyio.to_thread.run_sync(worker.run)

    run(backend, wait)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_cancelled_wait_leaves_no_thread(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_driver, "CALLER_POLL_MS", 5)

    async def wait_for_first(requests) -> None:
        with anyio.fail_after(60):
            while not requests:
                await anyio.sleep(0.005)

    async def wait() -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(app.handle(bytes(16)).aresult)
            await wait_for_first(silent.requests)
            tasks.cancel_scope.cancel()
        await wait_for_first(silent.given_up)

    with FakeBroker(lambda request: None) as silent, App(silent.address) as app:
        run(backend, wait)


def test_loop_in_another_thread_does_not_share_the_client(app: App) -> None:
    async def outer() -> None:
        async with app:
            assert await anyio.to_thread.run_sync(lambda: app.async_client) is not app.async_client

    run("trio", outer)


# ---- Outside `async with app:` -----------------------------------------------------------------------


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_concurrent_waits_need_no_threads(app: App, worker: Worker, backend: str, monkeypatch) -> None:
    handles = app.task(name="t")(double).submit_many([(n,) for n in range(200)])
    results, threads, start = {}, [], threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda thread: (threads.append(thread), start(thread))[1])

    async def wait(n: int) -> None:
        results[n] = await handles[n].aresult(240)

    async def wait_for_all() -> None:
        async with anyio.create_task_group() as group:
            for n in range(len(handles)):
                group.start_soon(wait, n)
            await anyio.lowlevel.checkpoint()  # This broker has no long polls, so the waits never all block.
            await anyio.to_thread.run_sync(worker.run)

    run(backend, wait_for_all)
    assert results == {n: 2 * n for n in range(200)}
    assert len(threads) < 5


def test_async_client_works_in_one_loop_after_another(app: App, worker: Worker) -> None:
    task, client = app.task(name="t")(double), app.async_client
    assert isinstance(client, AsyncClient)

    async def use() -> None:
        handle = await task.options(delay=60).asubmit(1)
        async with client:
            assert await client.cancel(handle.id) == "cancelled"
        await client.close()
        assert client.last_index == app.client.last_index > 0

    for backend in ("trio", "asyncio", "asyncio"):
        run(backend, use)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_wait_ends_at_its_timeout_or_when_the_app_closes(backend: str) -> None:
    async def wait_until_closed() -> None:
        with pytest.raises(BrokerUnavailable):
            await app.handle(bytes(16)).aresult()

    async def wait() -> None:
        with pytest.raises(BrokerUnavailable):
            await app.async_client.queues(timeout=0.05)
        async with anyio.create_task_group() as group:
            group.start_soon(wait_until_closed)
            await anyio.wait_all_tasks_blocked()
            app.close()

    with FakeBroker(lambda request: None) as silent, App(silent.address, timeout=600) as app:
        run(backend, wait)


# ---- Blocking calls ----------------------------------------------------------------------------------


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_blocking_wait_on_an_event_loop_warns(app: App, worker: Worker, backend: str) -> None:
    """It still works, as in release 0.1.0, but stalls the loop."""
    task = app.task(name="t")(double)
    warned = []

    def record_and_run_worker(message, category, filename, *_):
        """Finish the task once the wait has warned, so that the wait needs no timeout."""
        warned.append((category, filename))
        with ThreadPoolExecutor(1) as pool:
            pool.submit(worker.run).result()

    async def endpoint() -> None:
        handle = task.submit(21)  # A submission is quick, so it does not warn.
        assert handle.status().state == "pending"
        with warnings.catch_warnings(action="always", category=RuntimeWarning):
            warnings.showwarning = record_and_run_worker
            assert handle.result() == 42
        assert warned == [(RuntimeWarning, __file__)]
        handle = task.submit(21)
        # The test configuration turns warnings into errors.
        with pytest.raises(RuntimeWarning, match=r"blocks the event loop.* `await handle.aresult\(\)`"):
            handle.result()
        assert handle.cancel(wait=5) == "cancelled", "at once: no word"
        done = task.submit(21)
        await anyio.to_thread.run_sync(worker.run)
        assert done.result() == 42, "has ended: no word"
        assert await anyio.to_thread.run_sync(done.result) == 42

    run(backend, endpoint)


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
@pytest.mark.roles(worker="worker,viewer", reason="a task subscribes to events")
def test_blocking_wait_in_an_async_handler_is_rejected(runtime: Any) -> None:
    """This applies even to short waits, and in tests as in production."""
    app = App()
    other = app.task(name="other")(double)

    @app.task(runtime=runtime, give_up_on=InvalidState)
    async def parent(way: str) -> Any:
        handle = other.submit(1)
        match way:
            case "result":
                return block_for(handle, 5)
            case "events":
                return next(other.submit(2).events(timeout=5)).kind
            case _:
                return await ablock_for(handle, 5)

    with inline(app):
        assert parent.submit("aresult").result() == 2
        with pytest.raises(TaskFailed, match=r"`await handle.aresult\(\)`"):
            parent.submit("result").result()
        with pytest.raises(TaskFailed, match=r"`handle.aevents\(\)`"):
            parent.submit("events").result()


def test_blocking_wait_is_allowed_in_a_test_coroutine(app: App) -> None:
    """The wait advances virtual time."""
    task = app.task(name="t")(double)

    async def cell() -> int:
        return task.submit(21).result()

    with inline(app):
        assert run("trio", cell) == 42


def test_blocking_wait_is_allowed_in_a_notebook(app: App, worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ipykernel", sys)
    handle = app.task(name="t")(double).submit(21)

    async def cell() -> int:
        thread = threading.Thread(target=worker.run)
        thread.start()
        value: int = handle.result()
        thread.join()
        return value

    assert run("asyncio", cell) == 42
