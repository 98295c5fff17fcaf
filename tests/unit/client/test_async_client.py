"""``AsyncClient`` on trio and asyncio against a fake broker, and on trio in virtual time."""

import asyncio
import inspect
import os
import subprocess
import sys
import threading
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest
import trio

from tests.unit.client.fake_broker import CLOSE, FakeBroker, reply_created
from tests.unit.client.loop_broker import LoopBroker, LoopClient
from tq import Client, Session, TaskSpec
from tq.client import core as c
from tq.client.async_client import AsyncClient, AsyncSession
from tq.errors import Backpressure, BrokerUnavailable, InvalidState, NotLeader, SessionLost, WaitTimeout, to_wire
from tq.protocol import messages as m
from tq.protocol.peer import LONG_IDLE_MS, PING_AFTER_MS, PING_TIMEOUT_FACTOR

ID = bytes(range(16))
TASK: dict[str, Any] = {"id": ID, "type": "echo", "queue": "default", "priority": 150, "state": "pending"}
Run = Callable[[Callable[[], Awaitable[Any]]], Any]


@pytest.fixture(params=["trio", "asyncio"])
def run(request: pytest.FixtureRequest) -> Run:
    """Run a coroutine function in a new event loop, for at most 60 s."""

    def run_in_time(main: Callable[[], Awaitable[Any]]) -> Any:
        async def in_time() -> Any:
            with anyio.fail_after(60):
                return await main()

        return anyio.run(in_time, backend=request.param)

    return run_in_time


async def until(condition: Callable[[], bool]) -> None:
    """Yield to the event loop until the broker's threads make the condition true."""
    with anyio.fail_after(20):
        while not condition():
            await anyio.lowlevel.checkpoint()


# ---- Parity with the blocking client -----------------------------------------------------------------


@pytest.mark.parametrize(("blocking", "awaited"), [(Client, AsyncClient), (Session, AsyncSession)])
def test_both_clients_have_the_same_methods_and_arguments(blocking: type, awaited: type) -> None:
    def public(cls: type) -> dict[str, Any]:
        members = {name: getattr(cls, name) for name in dir(cls) if not name.startswith("_")}
        return {name: inspect.signature(value).parameters for name, value in members.items() if callable(value)}

    sync_members, async_members = public(blocking), public(awaited)
    assert list(sync_members) == list(async_members)
    for name, parameters in sync_members.items():
        assert list(parameters.values()) == list(async_members[name].values()), name
    facts = {name for name in dir(blocking) if isinstance(getattr(blocking, name), property)}
    assert facts == {name for name in dir(awaited) if isinstance(getattr(awaited, name), property)}
    assert inspect.signature(blocking) == inspect.signature(awaited) or blocking is Session


@pytest.mark.parametrize("client", [Client, AsyncClient])
def test_methods_expose_signatures_and_docstrings(client: Any) -> None:
    assert str(inspect.signature(client.wait)).startswith(
        "(self, id: 'TaskId', timeout: 'Seconds | None' = None, *, min_index"
    )
    assert inspect.signature(client.wait).return_annotation == "TaskInfo"
    assert client.wait.__name__ == "wait"
    for name in dir(client):
        if not name.startswith("_"):
            assert getattr(client, name).__doc__, name


def test_sync_client_does_not_import_event_loops() -> None:
    code = (
        "import sys, tq, tq.client.sync_client; tq.Client; print([n for n in ('anyio', 'trio', "
        "'asyncio') if n in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "[]"


# ---- Calls -------------------------------------------------------------------------------------------


def test_rejections_raise_their_error_class(run: Run) -> None:
    async def main() -> None:
        async with AsyncClient(broker.address) as client:
            with pytest.raises(Backpressure) as caught:
                await client.submit("echo")
            assert caught.value.retry_after == 2

    with FakeBroker(lambda r: m.ErrorReply(r.rid, to_wire(Backpressure("full", retry_after=2)))) as broker:
        run(main)


def test_many_coroutines_share_one_connection(run: Run) -> None:
    async def main() -> None:
        ids: set[str] = set()

        async def submit() -> None:
            for _ in range(20):
                ids.add((await client.submit("echo")).id)

        async with AsyncClient(broker.address) as client, anyio.create_task_group() as group:
            for _ in range(50):
                group.start_soon(submit)
        assert len(ids) == 1_000

    with FakeBroker(reply_created) as broker:
        run(main)
        assert broker.connections == 1


def test_slow_request_does_not_block_others(run: Run) -> None:
    held: list[Any] = []

    def answer(request: Any) -> Any:
        if isinstance(request, m.WaitTask):
            held.append(request)
            return None
        return [m.GetReply(request.rid, 1, TASK), m.WaitReply(held[0].rid, 1, True, {**TASK, "state": "completed"})]

    async def main() -> None:
        states: list[str] = []

        async def wait() -> None:
            states.append((await client.wait(ID, 30)).state)

        async with AsyncClient(broker.address) as client, anyio.create_task_group() as group:
            group.start_soon(wait)
            await until(lambda: bool(held))
            states.append((await client.get(ID)).state)
        assert states == ["pending", "completed"]

    with FakeBroker(answer) as broker:
        run(main)


def test_request_is_resent_after_a_lost_connection(run: Run) -> None:
    lost: list[Any] = []

    def answer(request: Any) -> Any:
        if not lost:
            lost.append(request)
            return CLOSE
        return reply_created(request)

    async def main() -> None:
        async with AsyncClient(broker.address) as client:
            await client.submit("echo", b"once")
            first, again = broker.requests
            assert first.specs == again.specs
            broker.drop()
            await client.submit("echo")

    with FakeBroker(answer) as broker:
        run(main)
        assert broker.connections == 3


def test_next_address_is_tried(run: Run, dead_address: str) -> None:
    async def main() -> None:
        async with AsyncClient([dead_address, broker.address]) as client:
            assert (await client.submit("echo")).outcome == "created"
        async with AsyncClient(["no-such-host.invalid", broker.address]) as client:
            assert (await client.submit("echo")).outcome == "created"
        async with AsyncClient(dead_address, unreachable_timeout=0) as client:
            with pytest.raises(BrokerUnavailable, match="refused"):
                await client.submit("echo")

    with FakeBroker(reply_created) as broker:
        run(main)


def test_large_frames_in_both_directions(run: Run) -> None:
    def answer(request: Any) -> Any:
        large = {**TASK, "payload": bytes(9 << 20)}
        return m.GetReply(request.rid, 1, large) if isinstance(request, m.GetTask) else reply_created(request)

    async def main() -> None:
        async with AsyncClient(broker.address) as client:
            await client.submit("echo", bytes(9 << 20))
            info = await client.get(ID)
            assert info.payload == bytes(9 << 20)
            items = await client.submit_many([TaskSpec("echo", bytes(5 << 20))] * 5)
            assert [item.outcome for item in items] == ["created"] * 5

    with FakeBroker(answer) as broker:
        run(main)


# ---- Cancellation ------------------------------------------------------------------------------------


def test_cancelled_calls_are_released(run: Run) -> None:
    """More calls are cancelled than may be in flight. If they leaked, the last call would never be sent."""
    count = c.IN_FLIGHT_MAX + 200

    async def main() -> None:
        async with AsyncClient(broker.address) as client:
            await client.submit("echo")
            async with anyio.create_task_group() as group:
                for _ in range(count):
                    group.start_soon(client.get, ID)
                await until(lambda: len(broker.requests) == 1 + c.IN_FLIGHT_MAX)
                group.cancel_scope.cancel()
            for request in broker.requests[1:11]:
                broker.push(m.GetReply(request.rid, 77, TASK))  # This reply arrives after its call was cancelled.
            assert (await client.submit("echo", request_timeout=20)).outcome == "created"
            assert client.last_index == 77
        assert sum(isinstance(request, m.GetTask) for request in broker.requests) == c.IN_FLIGHT_MAX

    with FakeBroker(lambda request: reply_created(request) if isinstance(request, m.SubmitTask) else None) as broker:
        run(main)
        assert broker.connections == 1


def test_cancelled_batch_is_not_resent(run: Run) -> None:
    async def main() -> None:
        async with AsyncClient(broker.address) as client:
            async with anyio.create_task_group() as group:
                group.start_soon(client.submit_many, [TaskSpec("echo", id=uuid.uuid4())] * 4_500)
                await until(lambda: len(broker.requests) == 4)
                group.cancel_scope.cancel()
            broker.drop()
            assert (await client.submit("echo")).outcome == "created"
        assert [len(request.specs) for request in broker.requests] == [1_000] * 4 + [1]

    with FakeBroker(lambda request: reply_created(request) if len(request.specs) == 1 else None) as broker:
        run(main)


def test_cancelling_a_large_request_keeps_the_connection_valid(run: Run) -> None:
    """Half of it is written and the broker is not reading, so the rest must be sent before anything else."""
    may_continue = threading.Event()

    def answer(request: Any) -> Any:
        if isinstance(request, m.GetTask):
            may_continue.wait(20)
            return m.GetReply(request.rid, 1, TASK)
        return reply_created(request)

    async def main() -> None:
        async with AsyncClient(broker.address) as client, anyio.create_task_group() as group:
            group.start_soon(client.get, ID)
            await until(lambda: bool(broker.requests))
            async with anyio.create_task_group() as writer:
                writer.start_soon(client.submit, "echo", bytes(9 << 20))
                await until(lambda: bool(client._driver._stream.unsent))
                writer.cancel_scope.cancel()
            may_continue.set()
            assert (await client.submit("echo", b"next")).outcome == "created"
        assert [len(request.specs[0]) > 1_000 for request in broker.requests[1:]] == [True, False]

    with FakeBroker(answer) as broker:
        run(main)
        assert broker.connections == 1


def test_cancelled_subscription_is_closed(run: Run) -> None:
    async def main() -> None:
        async with AsyncClient(broker.address) as client:
            async with anyio.create_task_group() as group:
                group.start_soon(client.events().__aenter__)
                await until(lambda: bool(broker.requests))
                group.cancel_scope.cancel()
            await until(lambda: len(broker.requests) == 2)
            broker.drop()
            await client.submit("echo")
        assert [type(request) for request in broker.requests] == [m.Subscribe, m.Unsubscribe, m.SubmitTask]

    with FakeBroker(lambda request: reply_created(request) if isinstance(request, m.SubmitTask) else None) as broker:
        run(main)


# ---- Shutdown ----------------------------------------------------------------------------------------


def test_close_fails_calls_in_progress(run: Run) -> None:
    async def main() -> None:
        messages: list[str] = []

        async def call(method: Callable[[], Awaitable[Any]]) -> None:
            with pytest.raises(BrokerUnavailable) as caught:
                await method()
            messages.append(str(caught.value))

        async with AsyncClient(broker.address) as client, anyio.create_task_group() as group:
            events = await client.events()
            for method in (lambda: client.get(ID), lambda: client.wait(ID), events.__anext__):
                group.start_soon(call, method)
            await until(lambda: len(broker.requests) == 3)
            await client.close()
            await client.close()
        await call(lambda: client.get(ID))
        assert [text.partition(".")[0] for text in messages] == ["this client is closed"] * 4
        assert ["unknown" in text for text in messages].count(True) == 2

    with FakeBroker(lambda r: m.SubscribeReply(r.rid, 9, True) if isinstance(r, m.Subscribe) else None) as broker:
        run(main)


def test_exiting_the_block_fails_calls_of_other_coroutines(run: Run) -> None:
    async def main() -> None:
        messages: list[str] = []

        async def call(client: AsyncClient) -> None:
            with pytest.raises(BrokerUnavailable, match="closed"):
                await client.get(ID)
            messages.append("ended")

        async with anyio.create_task_group() as group, AsyncClient(broker.address) as client:
            group.start_soon(call, client)
            await until(lambda: bool(broker.requests))
        assert messages == ["ended"]

    with FakeBroker(lambda _request: None) as broker:
        run(main)


def test_error_in_the_block_is_not_wrapped(run: Run) -> None:
    async def main() -> None:
        async def block() -> None:
            async with AsyncClient(broker.address) as client:
                await client.submit("echo")
                raise KeyError("mine")

        with pytest.raises(KeyError, match="mine"):
            await block()

    with FakeBroker(reply_created) as broker:
        run(main)


def test_client_must_be_opened_exactly_once(run: Run) -> None:
    async def main() -> None:
        client = AsyncClient("127.0.0.1:1")
        with pytest.raises(InvalidState, match="async with"):
            await client.get(ID)
        async with client:
            pass
        with pytest.raises(InvalidState, match="only once"):
            async with client:
                pass

    run(main)


def test_client_belongs_to_its_event_loop(run: Run) -> None:
    """A loop in another thread gets an error instead of waiting forever."""

    async def main() -> None:
        async with AsyncClient(broker.address) as client:

            def elsewhere() -> None:
                for call in (lambda: client.submit("echo"), client.close):
                    with pytest.raises(InvalidState, match="belongs to the event loop"):
                        run(call)

            await client.submit("echo")
            await anyio.to_thread.run_sync(elsewhere)
            await client.submit("echo")

    with FakeBroker(reply_created) as broker:
        run(main)


def test_unclosed_client_ends_with_its_event_loop() -> None:
    client = AsyncClient("127.0.0.1:1")
    asyncio.run(client.__aenter__())
    with pytest.raises(BrokerUnavailable, match="closed"):
        asyncio.run(client.submit("echo"))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_client_is_rejected_in_a_forked_child() -> None:
    async def main() -> None:
        async with AsyncClient("127.0.0.1:1") as client:
            child = os.fork()
            if child == 0:
                code = 99
                try:
                    with pytest.raises(InvalidState, match="in each process"):
                        await client.submit("echo")
                    code = 7
                finally:
                    os._exit(code)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7

    asyncio.run(main())


# ---- Events ------------------------------------------------------------------------------------------


def row(ordinal: int) -> list[Any]:
    return [9, ordinal, 3, ID, 1_500, "default", "echo", 7, None]


class Feed:
    """Sends each subscription one event, whose ordinal is the subscription's number."""

    def __init__(self) -> None:
        self.subscriptions: list[m.Subscribe] = []

    def __call__(self, request: Any) -> Any:
        if isinstance(request, m.Subscribe):
            self.subscriptions.append(request)
            return [m.SubscribeReply(request.rid, 8, True), m.Event(request.rid, [row(len(self.subscriptions))])]
        return m.UnsubscribeReply(request.rid) if isinstance(request, m.Unsubscribe) else reply_created(request)


def test_events_continue_across_connections(run: Run) -> None:
    feed = Feed()

    async def main() -> None:
        async with AsyncClient(broker.address) as client, client.events(ID) as events:
            assert feed.subscriptions[0].id == ID
            first = await anext(events)
            assert (first.kind, first.position, events.complete) == ("started", (9, 1), True)
            broker.drop()
            async for event in events:
                assert event.position == (9, 2)
                break
            assert feed.subscriptions[1].after == [9, 1]
            await events.close()
            assert [event async for event in events] == []
            await until(lambda: isinstance(broker.requests[-1], m.Unsubscribe))

    with FakeBroker(feed) as broker:
        run(main)


def test_event_iteration_ends_on_timeout(run: Run) -> None:
    feed = Feed()

    async def main() -> None:
        async with AsyncClient(broker.address) as client, client.events(after=(3, 0), timeout=0.01) as events:
            await client.submit("echo")  # The reply follows the event, so the event cannot race with the timeout.
            assert [event.position async for event in events] == [(9, 1)]
            assert feed.subscriptions[0].after == [3, 0]

    with FakeBroker(feed) as broker:
        run(main)


# ---- Sessions ----------------------------------------------------------------------------------------


class Worker:
    """Responds to a session that holds no tasks."""

    def __call__(self, request: Any) -> Any:
        match request:
            case m.RegisterWorker():
                return m.RegisterReply(request.rid, 1, 30_000, 15_000, 30_000)
            case m.DeregisterWorker():
                return m.DeregisterReply(request.rid, 4)
        return None


def test_session_can_be_awaited_and_closed(run: Run) -> None:
    async def main() -> None:
        async with AsyncClient(broker.address) as client:
            session = await client.register_worker(["echo"])
            await session.close()
            await session.close()
        assert [type(request) for request in broker.requests] == [m.RegisterWorker, m.DeregisterWorker]

    with FakeBroker(Worker()) as broker:
        run(main)


def test_cancelled_session_still_deregisters(run: Run) -> None:
    async def main() -> None:
        with anyio.CancelScope() as scope:
            async with (
                AsyncClient(broker.address) as client,
                client.register_worker(["echo"]) as session,
                anyio.create_task_group() as group,
            ):
                group.start_soon(session.claim, 1, 30)
                await until(lambda: len(broker.requests) == 2)
                scope.cancel()
        assert scope.cancelled_caught
        await until(lambda: isinstance(broker.requests[-1], m.DeregisterWorker))

    with FakeBroker(Worker()) as broker:
        run(main)


def test_failed_deregistration_does_not_hide_the_blocks_error(run: Run) -> None:
    def answer(request: Any) -> Any:
        if isinstance(request, m.RegisterWorker):
            return m.RegisterReply(request.rid, 1, 30_000, 15_000, 30_000)
        return m.ErrorReply(request.rid, to_wire(SessionLost("ended")))

    async def main() -> None:
        async with AsyncClient(broker.address) as client:

            async def block(error: Exception | None) -> None:
                async with client.register_worker(["echo"]):
                    if error is not None:
                        raise error

            with pytest.raises(KeyError, match="mine"):
                await block(KeyError("mine"))
            with pytest.raises(SessionLost):
                await block(None)

    with FakeBroker(answer) as broker:
        run(main)


def test_cancellations_are_pushed(run: Run) -> None:
    async def main() -> None:
        cancellations: list[Any] = []
        notified = anyio.Event()
        async with AsyncClient(broker.address) as client:
            await client.register_worker(
                ["echo"], on_cancel=lambda cancels: (cancellations.extend(cancels), notified.set())
            )
            broker.push(m.CancelRunning(broker.requests[0].session, [[ID, 7, 250]]))
            await notified.wait()
        assert (cancellations[0].fence, cancellations[0].grace) == (7, 0.25)

    with FakeBroker(Worker()) as broker:
        run(main)


# ---- Virtual time ------------------------------------------------------------------------------------


async def test_timeout_is_exact_to_the_millisecond(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, lambda _request: None)
        async with LoopClient(broker) as client:
            with pytest.raises(BrokerUnavailable, match="unknown") as caught:
                await client.submit("echo")
            assert caught.value.detail["sent"]
            assert 30 <= trio.current_time() < 30.01
            with pytest.raises(BrokerUnavailable):
                await client.get(ID, timeout=0.5)
            assert trio.current_time() < 30.52


async def test_silent_broker_is_pinged_and_dropped(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        broker = LoopBroker(
            nursery, lambda request: reply_created(request) if broker.connections > 1 else None, pongs=False
        )
        async with LoopClient(broker) as client:
            assert (await client.submit("echo")).outcome == "created"
            seconds = PING_AFTER_MS * (1 + PING_TIMEOUT_FACTOR) / 1000
            assert seconds <= trio.current_time() < seconds + 0.1
            assert broker.connections == 2


async def test_silently_dropped_idle_connection_is_replaced_quickly(autojump_clock: trio.testing.MockClock) -> None:
    def answer(request: Any) -> Any:
        return reply_created(request) if broker.connections > 1 or len(broker.requests) == 1 else None

    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, answer, pongs=False)
        async with LoopClient(broker) as client:
            await client.submit("echo")
            await trio.sleep(LONG_IDLE_MS / 1000)
            started = trio.current_time()
            await client.submit("echo")
            assert trio.current_time() - started < 2
            assert broker.connections == 2


async def test_retryable_rejection_is_retried_soon(autojump_clock: trio.testing.MockClock) -> None:
    def answer(request: Any) -> Any:
        if len(broker.requests) < 4:
            return m.ErrorReply(request.rid, to_wire(NotLeader("an election is under way", retry_after=0.2)))
        return reply_created(request)

    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, answer)
        async with LoopClient(broker) as client:
            assert (await client.submit("echo")).outcome == "created"
            assert 0.3 <= trio.current_time() <= 0.7
            assert broker.connections == 1


async def test_shortest_timeout_expires_first(autojump_clock: trio.testing.MockClock) -> None:
    ends: list[float] = []

    async def get(client: LoopClient, timeout: float) -> None:
        with pytest.raises(BrokerUnavailable):
            await client.get(ID, timeout=timeout)
        ends.append(round(trio.current_time(), 2))

    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, lambda _request: None)
        async with LoopClient(broker) as client, trio.open_nursery() as callers:
            for timeout in (3, 1, 2, 0.5, 0):
                callers.start_soon(get, client, timeout)
                await trio.testing.wait_all_tasks_blocked()
    assert ends == [0, 0.5, 1, 2, 3]


async def test_callers_woken_together_are_not_delayed(autojump_clock: trio.testing.MockClock) -> None:
    held: list[Any] = []

    def answer(request: Any) -> Any:
        held.append(request)
        if len(held) == 20:
            broker.push(*(m.GetReply(one.rid, 1, TASK) for one in held))
            held.clear()

    async def twice(client: LoopClient) -> None:
        await client.get(ID)
        await client.get(ID)

    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, answer)
        async with LoopClient(broker) as client, trio.open_nursery() as callers:
            for _ in range(20):
                callers.start_soon(twice, client)
        assert len(broker.requests) == 40
        assert trio.current_time() < 0.01


async def test_hanging_connection_attempt_is_abandoned(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, reply_created)
        broker.hanging_hosts = ["a"]
        async with LoopClient(broker, "a,b") as client:
            await client.submit("echo")
            assert c.MULTI_BROKER_CONNECT_MS / 1000 <= trio.current_time() < c.MULTI_BROKER_CONNECT_MS / 1000 + 0.1


async def test_close_interrupts_a_connection_attempt(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, reply_created)
        broker.hanging_hosts = ["a"]
        async with LoopClient(broker, "a") as client:
            with trio.move_on_after(1):
                await client.submit("echo")
        assert trio.current_time() < 1.01


async def test_reconnect_backoff_grows(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, reply_created)
        broker.refusing_hosts = ["a"]
        async with LoopClient(broker, "a", unreachable_timeout=60) as client:
            with pytest.raises(BrokerUnavailable, match="cannot reach a"):
                await client.submit("echo", request_timeout=100)
            assert 60 <= trio.current_time() < 60.01
            assert 30 < broker.connect_attempts < 80


async def test_wait_polls_until_its_timeout(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, lambda r: m.WaitReply(r.rid, 1, r.wait_ms == 0, {**TASK, "state": "running"}))
        async with LoopClient(broker) as client:
            broker.delay_s = 10
            with pytest.raises(WaitTimeout):
                await client.wait(ID, 35)
            assert trio.current_time() <= 35.01
            assert len(broker.requests) == 4


async def test_bulk_operation_is_polled(autojump_clock: trio.testing.MockClock) -> None:
    def answer(request: Any) -> Any:
        is_over = trio.current_time() > 20
        job = {"operation": ID, "verb": "purge", "done": 0, "matched": 0, "end": "finished" if is_over else None}
        return (
            m.BeginJobReply(request.rid, 1, job)
            if isinstance(request, m.BeginJob)
            else m.JobsReply(request.rid, 1, [job], None)
        )

    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, answer)
        async with LoopClient(broker) as client:
            assert (await client.purge_where(state="dead")).finished
            assert 20 < trio.current_time() < 21.1
            assert {request.id for request in broker.requests[1:]} == {broker.requests[0].operation}
            assert len(broker.requests) < 40


async def test_slow_event_reader_gets_backpressure(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        broker = LoopBroker(nursery, lambda r: m.SubscribeReply(r.rid, 1, True) if isinstance(r, m.Subscribe) else None)
        async with LoopClient(broker) as client, client.events() as events:
            (request,) = broker.requests
            for first in range(0, 30_000, 500):
                broker.push(m.Event(request.rid, [[9, first + n, *row(0)[2:]] for n in range(500)]))
                await trio.testing.wait_all_tasks_blocked()
            seen: list[Any] = []

            async def read() -> None:
                async for event in events:
                    seen.append(event.ordinal)

            with pytest.raises(Backpressure, match="after="):
                await read()
            assert seen == list(range(len(seen)))
            assert len(seen) >= 1_000
