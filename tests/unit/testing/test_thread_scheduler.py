"""Threads that share a simulation: those of a test, of a handler, and of a coroutine's ``to_thread``."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import trio

from tests.support.blocking_waits import ablock_for, block_for
from tq import App, InvalidState, Retry, TaskFailed, step
from tq.testing import Inline, MemoryBroker, cluster, inline, memory_broker, thread_scheduler

pytestmark = [pytest.mark.slow, pytest.mark.timeout(60)]  # A failure here would hang forever.

app = App(runtime="trio")
Send = Callable[..., Awaitable[Any]]


@app.task
def double(number: int) -> int:
    return 2 * number


@app.task
async def slowly(number: int) -> int:
    await trio.sleep(1)
    return 2 * number


@app.task(runtime="asyncio")
async def idly(number: int) -> int:
    await asyncio.sleep(1)
    return 2 * number


CHILDREN = {"double": double, "slowly": slowly, "idly": idly}


async def sends(send: Send, child: str) -> list[int]:
    """Submit, wait and subscribe from other threads."""
    task = CHILDREN[child]
    first = await send(task.submit, 1)
    second = await send(task.options(delay=20).submit, 2)

    def listen() -> list[str]:
        with app.client.events(second.id, timeout=5) as events:
            return [event.kind for event in events]

    results = [await send(block_for, first), await send(block_for, second)]
    assert await send(listen) == []
    return results


@app.task(runtime="trio", retry=Retry(max_attempts=1))
async def on_trio(child: str) -> list[int]:
    return await sends(trio.to_thread.run_sync, child)


@app.task(runtime="asyncio", retry=Retry(max_attempts=1))
async def on_asyncio(child: str) -> list[int]:
    return await sends(asyncio.to_thread, child)


@app.task(retry=Retry(max_attempts=1))
def runs_sync(child: str) -> list[int]:
    """Wait from several threads concurrently, one of which runs an event loop."""

    async def ask() -> int:
        return await (await CHILDREN[child].asubmit(2)).aresult()

    with ThreadPoolExecutor() as pool:
        ones = [pool.submit(lambda: CHILDREN[child].submit(1).result()) for _ in range(3)]
        two = pool.submit(asyncio.run, ask())
        assert {one.result() for one in ones} == {2}
        return [2, two.result()]


def a_broker() -> MemoryBroker:
    return memory_broker()


def an_inline() -> Any:
    return inline(app)


@pytest.mark.parametrize("make", [an_inline, a_broker, cluster])
@pytest.mark.parametrize("child", CHILDREN)
@pytest.mark.parametrize("parent", [on_trio, on_asyncio, runs_sync], ids=lambda task: task.name.rpartition(".")[2])
def test_handler_can_wait_for_its_threads(make: Any, parent: Any, child: str) -> None:
    with make() as simulation:
        if not isinstance(simulation, Inline):
            simulation.run(app)
        assert parent.submit(child).result() == [2, 4]


def test_coroutine_that_blocks_its_loop_gets_its_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_scheduler, "IDLE_TAKEOVER_S", 0.05)

    @app.task(retry=Retry(max_attempts=1))
    async def blocks(child: str) -> int:
        with ThreadPoolExecutor() as pool:
            return pool.submit(CHILDREN[child].submit(1).result).result()

    with memory_broker() as broker:
        broker.run(app)
        assert blocks.submit("double").result() == 2
        assert blocks.submit("idly").result() == 2
        with pytest.raises(TaskFailed, match="blocking the event loop"):
            blocks.submit("slowly").result()


def test_handlers_can_wait_for_each_other_in_any_order() -> None:
    """The handler that started last also finishes last."""

    @app.task(runtime="asyncio")
    async def waits_for(id: str) -> str:
        return str((await asyncio.to_thread(app.client.wait, id)).state)

    with memory_broker() as broker:
        broker.run(app, concurrency=10)
        last = double.options(delay=60).submit(1)
        first = waits_for.submit(str(last.id))
        broker.advance(1)
        second = waits_for.submit(str(first.id))
        assert second.result() == first.result() == "completed"


def test_result_from_an_unknown_thread_is_received() -> None:
    gate = threading.Event()

    @app.task(runtime="asyncio")
    async def wrapped() -> bool:
        with ThreadPoolExecutor() as pool:
            return await asyncio.wrap_future(pool.submit(gate.wait, 30))

    with memory_broker() as broker:
        broker.run(app)
        handle = wrapped.submit()
        threading.Timer(0.05, gate.set).start()
        assert handle.result() is True


def test_waiting_thread_does_not_advance_time() -> None:
    """The thread gets an error when the simulation ends."""
    caught: list[InvalidState] = []

    def wait(handle: Any) -> None:
        try:
            block_for(handle)
        except InvalidState as error:
            caught.append(error)

    @app.task(runtime="trio")
    async def patient() -> None:
        await trio.to_thread.run_sync(wait, double.options(delay=3600).submit(1))

    with memory_broker() as broker:
        broker.run(app)
        patient.submit()
        started = broker.now
        broker.advance(60)
        assert (broker.now - started).total_seconds() == 60
    assert "still waiting" in str(caught[0])


def test_inline_runs_tasks_submitted_from_threads() -> None:
    ran: list[int] = []

    @app.task
    def note(number: int) -> None:
        ran.append(number)

    def submit(number: int) -> bool:
        note.submit(number)
        return number in ran

    with inline(app), ThreadPoolExecutor(8) as pool:
        assert all(pool.map(submit, range(100)))


@app.task(queue="nowhere")
def unclaimed() -> int:
    return 7


@app.task(runtime="trio", retry=Retry(max_attempts=1))
async def awaits() -> int:
    return await ablock_for(unclaimed.submit())


@app.task(runtime="trio", retry=Retry(max_attempts=1))
async def awaits_a_thread() -> int:
    return await trio.to_thread.run_sync(block_for, unclaimed.submit())


@pytest.mark.parametrize("parent", [awaits, awaits_a_thread], ids=["awaits", "thread"])
def test_deadlocked_coroutine_gets_an_error(parent: Any) -> None:
    with memory_broker() as broker:
        broker.use(app)
        broker.worker(app, queues=["default"])
        with pytest.raises(TaskFailed, match="Is there a worker for this type and queue"):
            parent.submit().result()


@pytest.mark.parametrize("parent", [awaits, awaits_a_thread], ids=["awaits", "thread"])
def test_wait_is_not_a_deadlock_while_the_test_continues(parent: Any) -> None:
    with memory_broker() as broker:
        broker.use(app)
        broker.worker(app, queues=["default"])
        handle = parent.submit()
        broker.advance(1_000)
        broker.worker(app, queues=["nowhere"])
        assert handle.result() == 7


@app.task(runtime="trio", retry=Retry(max_attempts=1))
async def listens() -> int:
    async with app.async_client.events() as events:
        return len([event async for event in events])


@app.task(runtime="trio", retry=Retry(max_attempts=1))
async def listens_in_a_thread() -> int:
    def listen() -> int:
        with app.client.events() as events:
            return len(list(events))

    return await trio.to_thread.run_sync(listen)


@pytest.mark.parametrize("parent", [listens, listens_in_a_thread], ids=["listens", "thread"])
def test_handler_event_stream_ends_when_quiescent(parent: Any) -> None:
    with memory_broker() as broker:
        broker.run(app)
        assert parent.submit().result() == 0


def test_wakeup_from_an_exited_thread_is_received() -> None:
    @app.task(runtime="trio")
    async def starts() -> int:
        handle, results, is_over = slowly.submit(1), [], trio.Event()
        token = trio.lowlevel.current_trio_token()

        def wait() -> None:
            results.append(handle.result())
            token.run_sync_soon(is_over.set)

        threading.Thread(target=wait).start()
        await is_over.wait()
        return int(results[0])

    with inline(app):
        assert starts.submit().result() == 2


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_step_in_a_coroutines_thread_backs_off_in_virtual_time(runtime):
    app, times = App(runtime=runtime), []

    @step(name="hold", retry=Retry(max_attempts=3, backoff_base=1, factor=1, jitter=0))
    def hold() -> None:
        times.append(broker.now)
        if len(times) < 3:
            raise ConnectionError

    @app.durable_task(name="book")
    async def book() -> None:
        await (trio.to_thread.run_sync if runtime == "trio" else asyncio.to_thread)(hold)

    with memory_broker() as broker:
        broker.run(app)
        book.submit().result()
    assert [round((time - times[0]).total_seconds()) for time in times] == [0, 1, 2]
