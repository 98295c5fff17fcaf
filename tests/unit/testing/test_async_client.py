"""The async client of a simulation, on trio and on asyncio."""

import asyncio
from collections.abc import Awaitable, Callable

import anyio
import pytest

from tests.unit.testing.handlers import CallLog, create_handlers
from tq import App, AsyncClient, BrokerUnavailable, Conflict, NotFound, WaitTimeout
from tq.testing import cluster, inline, memory_broker

Play = Callable[[Callable[[], Awaitable[None]]], None]


@pytest.fixture(params=["trio", "asyncio"])
def play(request: pytest.FixtureRequest) -> Play:
    """Return a function that runs a scenario on each event loop, with a real-time limit."""

    async def in_time(scenario: Callable[[], Awaitable[None]]) -> None:
        with anyio.fail_after(30):
            await scenario()

    return lambda scenario: anyio.run(in_time, scenario, backend=request.param)


def test_async_client_supports_the_real_operations(play: Play) -> None:
    async def scenario() -> None:
        with memory_broker() as broker:
            client = broker.async_client
            assert isinstance(client, AsyncClient)
            task = await client.submit("t", b"1", idempotency_key="k")
            assert broker.client.get(task.id).state == "pending", "it is the same client"
            with pytest.raises(Conflict):
                await client.submit("t", b"2", idempotency_key="k")
            async with client.register_worker(["t"]) as session:
                (grant,) = await session.claim(1, 20)
                await session.progress(grant, 1, 2)
                assert await session.complete(grant, b"done") == "applied"
            assert (await client.wait(task.id)).result == b"done"
            await client.submit_many([grant.spec for _ in range(0)])
            assert [info.id async for info in client.list_all(state="completed")] == [task.id]
            with pytest.raises(NotFound):
                await client.get(bytes(16))

    play(scenario)


def test_other_coroutines_run_before_time_advances(play: Play) -> None:
    """Two waiting coroutines drive the simulation, and time does not advance ahead of a third that is not waiting."""

    async def scenario() -> None:
        with memory_broker() as broker:
            broker.worker(create_handlers(CallLog()))
            started = broker.now
            ended: list[str] = []

            async def wait_for(name: str, id: str) -> None:
                await broker.async_client.wait(id, 3_600)
                ended.append(name)

            later = await broker.async_client.submit("echo", delay=600)
            sooner = await broker.async_client.submit("echo", delay=60)
            never = await broker.async_client.submit("nobody")
            async with anyio.create_task_group() as group:
                group.start_soon(wait_for, "later", later.id)
                group.start_soon(wait_for, "sooner", sooner.id)
                group.start_soon(wait_for, "never", never.id)
                for _ in range(5):
                    await anyio.lowlevel.checkpoint()
                assert await broker.async_client.cancel(never.id) == "cancelled"
                assert (broker.now - started).total_seconds() < 1
            assert ended == ["never", "sooner", "later"]
            assert 600 <= (broker.now - started).total_seconds() < 610

    play(scenario)


def test_concurrent_waits_time_out_independently(play: Play) -> None:
    async def scenario() -> None:
        with memory_broker() as broker:
            task = await broker.async_client.submit("nobody")
            started, ends = broker.now, []

            async def wait_for(seconds: float) -> None:
                with pytest.raises(WaitTimeout):
                    await broker.async_client.wait(task.id, seconds)
                ends.append(round((broker.now - started).total_seconds()))

            async with anyio.create_task_group() as group:
                for seconds in (90, 10, 45):
                    group.start_soon(wait_for, seconds)
            assert ends == [10, 45, 90]
            with pytest.raises(WaitTimeout, match="would never end"):
                await broker.async_client.wait(task.id)

    play(scenario)


def test_events_arrive_in_virtual_time(play: Play) -> None:
    async def scenario() -> None:
        with memory_broker() as broker:
            broker.worker(create_handlers(CallLog()))
            task = await broker.async_client.submit("echo", delay=120)
            async with broker.async_client.events(task.id) as events:
                assert [event.kind async for event in events] == ["ready", "started", "completed"]
            started = broker.now
            async with broker.async_client.events(timeout=7) as events:
                assert [event async for event in events] == []
            assert round((broker.now - started).total_seconds()) == 7

    play(scenario)


def test_cancelled_claim_leaves_no_waiting_claim(play: Play) -> None:
    async def scenario() -> None:
        with memory_broker() as broker:
            session = await broker.async_client.register_worker(["t"])
            async with anyio.create_task_group() as group:
                group.start_soon(session.claim, 1, 20)
                for _ in range(5):
                    await anyio.lowlevel.checkpoint()
                group.cancel_scope.cancel()
            task = await broker.async_client.submit("t")
            assert (await broker.async_client.stats())["claims_parked"] == 0
            info = await broker.async_client.get(task.id)
            assert (info.state, info.attempt) == ("pending", 0)
            await session.close()

    play(scenario)


def test_additional_async_client_closes_independently(play: Play) -> None:
    async def scenario() -> None:
        with memory_broker() as broker:
            async with broker.new_async_client(timeout=5) as client:
                await client.submit("t")
            with pytest.raises(BrokerUnavailable, match="closed"):
                await client.submit("t")
            await broker.async_client.submit("t")

    play(scenario)


def test_app_submits_through_the_async_client(play: Play) -> None:
    app = App()

    @app.task(name="double")
    def double(n: int) -> int:
        return 2 * n

    async def scenario() -> None:
        with inline(app):
            handle = await double.asubmit(4)
            assert handle.status().state == "completed", "submit returns when it has ended"
            assert await handle.aresult() == 8
        with cluster(3) as nodes:
            nodes.run(app)
            handle = await double.options(delay=5).asubmit(5)
            async with handle.aevents(timeout=1) as events:
                nodes.kill("leader")
                assert await handle.aresult(600) == 10
                assert "completed" in [event.kind async for event in events]

    play(scenario)


def test_sync_handler_can_run_its_own_event_loop() -> None:
    """As in a real worker's thread, no loop is running, although the test's coroutine drives the simulation."""
    app = App()

    @app.task(name="half")
    def half(n: int) -> int:
        async def count() -> int:
            await asyncio.sleep(0)
            return n // 2

        return asyncio.run(count())

    async def scenario() -> None:
        with inline(app):
            assert await (await half.asubmit(4)).aresult(5) == 2
        async with asyncio.timeout(30):  # This requires the current task to be restored.
            await asyncio.sleep(0)

    asyncio.run(scenario())


def test_async_handler_can_use_the_async_client() -> None:
    app = App(runtime="trio")

    @app.task(name="leaf", runtime="asyncio")
    async def leaf(n: int) -> int:
        return n

    @app.task(name="root")
    async def root() -> int:
        client = app.async_client
        handles = [await leaf.asubmit(n) for n in range(3)]
        for handle in handles:
            assert (await client.wait(handle.id, 60)).state == "completed"
        return sum([await handle.aresult() for handle in handles])

    with memory_broker() as broker:
        broker.run(app)
        assert root.submit().result(600) == 3
