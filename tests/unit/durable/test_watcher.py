"""Durable waits end in the order of their log times, outlast outages, and release their slots."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import anyio
import pytest
import structlog
import trio

from tq import App, Debounce, Retry, WaitTimeout, as_completed, current, sleep, step
from tq.broker.handlers.watches import WatchHandlers
from tq.testing import MemoryBroker, cluster, memory_broker

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

DAY = 24 * 3600
events: list[Any] = []


@pytest.fixture
def app() -> App:
    events.clear()
    return App(runtime="trio")


@pytest.fixture(params=["task", "durable_task"])
def declare(request: pytest.FixtureRequest, app: App) -> Any:
    return getattr(app, request.param)


@pytest.fixture
def broker(app: App) -> Iterator[MemoryBroker]:
    with memory_broker(lease=3600) as broker, app.use(broker.client):
        yield broker


@step
async def note(text: str) -> None:
    events.append(text)


@step
def work(seconds: float) -> None:
    current().wait_cancelled(seconds)


def is_suspended(handle: Any) -> bool:
    return bool(handle.status().reason == "asleep")


# ---- Order -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
@pytest.mark.parametrize(("answer_s", "winner", "timer_first"), [(10, "answer", True), (70, "timer", False)])
def test_race_is_decided_by_log_time_while_no_worker_runs(
    app: App, declare: Any, broker: MemoryBroker, runtime: str, answer_s: int, winner: str, timer_first: bool
) -> None:
    approval = app.promise("approval", bool)

    @declare(name="race", runtime=runtime)
    async def race() -> str:
        winners = []

        async def run(name: str, wait: Any) -> None:
            await wait()
            winners.append(name)
            group.cancel_scope.cancel()

        branches = [("timer", lambda: sleep(60)), ("answer", approval.task(key="k").aresult)]
        async with anyio.create_task_group() as group:
            for branch in branches if timer_first else reversed(branches):
                group.start_soon(run, *branch)
        await note(winners[0])
        await sleep(100)
        return winners[0]

    worker, handle = broker.worker(app), race.submit()
    broker.advance(8)
    worker.stop()
    broker.advance(answer_s - 8)
    approval.complete("k", True)
    broker.advance(80 - answer_s)
    broker.worker(app)
    assert handle.result(timeout=200) == winner
    assert events == [winner]


def test_answers_are_delivered_in_the_order_in_which_they_arrived(app: App, declare: Any, broker: MemoryBroker) -> None:
    approval = app.promise("approval", bool)

    @declare(name="collect", runtime="asyncio")
    async def collect() -> list[str]:
        order = []

        async def ask(key: str) -> None:
            await approval.task(key=key)
            order.append(key)

        await asyncio.gather(*map(ask, "abc"))
        return order

    worker, handle = broker.worker(app), collect.submit()
    broker.advance(8)
    worker.stop()
    for key in "cab":
        approval.complete(key, True)
        broker.advance(1)
    broker.worker(app)
    assert handle.result(timeout=10) == list("cab")


@pytest.mark.parametrize(("answer_s", "expected"), [(10, True), (70, None)])
def test_answer_after_the_timeout_loses(
    app: App, declare: Any, broker: MemoryBroker, answer_s: int, expected: bool | None
) -> None:
    approval = app.promise("approval", bool)

    @declare(name="ask")
    def ask() -> bool | None:
        with suppress(WaitTimeout):
            return approval.task(key="k").result(timeout=60)
        return None

    worker, handle = broker.worker(app), ask.submit()
    broker.advance(8)
    worker.stop()
    broker.advance(answer_s - 8)
    approval.complete("k", True)
    broker.advance(80 - answer_s)
    broker.worker(app)
    assert handle.result(timeout=10) is expected


@pytest.mark.roles(app="operator", reason="retries a task")
def test_retry_after_an_unhandled_timeout_uses_the_late_answer(app: App, declare: Any, broker: MemoryBroker) -> None:
    approval = app.promise("approval", bool)

    @declare(name="ask", retry=Retry(max_attempts=1))
    def ask() -> bool:
        return approval.task(key="k").result(timeout=60)

    broker.worker(app)
    handle = ask.submit()
    broker.advance(70)
    approval.complete("k", True)
    handle.retry()
    assert handle.result(timeout=10) is True


# ---- Waiting is not working --------------------------------------------------------------------------


def test_waits_do_not_use_the_attempt_timeout(app: App, declare: Any, broker: MemoryBroker) -> None:
    approval = app.promise("approval", bool)

    @declare(name="patient", timeout=3, retry=Retry(max_attempts=1))
    def patient() -> None:
        sleep(2)
        work(2.5)
        with suppress(WaitTimeout):
            approval.task().result(timeout=4)
        work(2.6)

    broker.worker(app)
    patient.submit().result(timeout=30)


def test_outage_is_invisible_to_a_wait(app: App, declare: Any) -> None:
    approval = app.promise("approval", bool)

    @declare(name="ask", retry=Retry(max_attempts=1))
    async def ask() -> bool:
        with trio.fail_after(1000):  # This keeps the task on its worker.
            return await approval.task(key="k")

    with cluster(1, lease=300) as nodes:
        nodes.run(app)
        handle = ask.submit()
        nodes.advance(1)
        node = nodes.leader
        nodes.kill(node)
        nodes.advance(45)
        nodes.restart(node)
        nodes.advance(5)
        approval.complete("k", True)
        assert handle.result(timeout=30) is True


# ---- Slots -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("style", ["def", "trio", "asyncio", "gather", "nursery"])
def test_long_sleep_releases_its_slot_immediately(app: App, declare: Any, broker: MemoryBroker, style: str) -> None:
    def sleeps() -> None:
        sleep(6)

    async def asleeps() -> None:
        if style == "gather":
            await asyncio.gather(sleep(6), sleep(DAY))
        elif style == "nursery":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sleep, 6)
                nursery.start_soon(sleep, DAY)
        else:
            await sleep(6)

    options: Any = {"runtime": "asyncio"} if style in ("asyncio", "gather") else {}
    task: Any = declare(name="sleeps", **options)(sleeps if style == "def" else asleeps)
    broker.worker(app)
    handle = task.submit()
    broker.advance(0.1)
    assert is_suspended(handle)


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
@pytest.mark.parametrize("busy_s", [2, 20])
def test_long_sleep_waits_for_a_busy_branch(app: App, runtime: Any, busy_s: int) -> None:
    async def poll_then_note() -> None:
        await anyio.sleep(busy_s)
        await note("polled")

    @app.durable_task(name="both", runtime=runtime)
    async def both() -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(poll_then_note)
            await sleep(DAY)

    with structlog.testing.capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        handle = both.submit()
        broker.advance(7)
        assert is_suspended(handle)
    interrupted = [entry["function"] for entry in logs if "function" in entry]
    assert (events, interrupted) == ((["polled"], []) if busy_s == 2 else ([], [poll_then_note.__qualname__]))


@pytest.mark.parametrize("wait", ["promise", "short sleep", "as_completed"])
@pytest.mark.parametrize("is_contended", [True, False])
def test_other_waits_release_their_slot_only_for_queued_tasks(
    app: App, broker: MemoryBroker, wait: str, is_contended: bool
) -> None:
    approval = app.promise("approval", bool)

    @app.durable_task(name="waits")
    async def waits() -> None:
        if wait == "as_completed":
            await anext(as_completed([await approval.task().asubmit()]))
        else:
            await (approval.task() if wait == "promise" else sleep(4))

    @app.task(name="queued")
    def queued() -> None: ...

    broker.worker(app, concurrency=1)
    handle = waits.submit()
    if is_contended:
        queued.submit()
    broker.advance(2)
    assert is_suspended(handle) is is_contended


# ---- Many waits --------------------------------------------------------------------------------------


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_many_waits_end_in_log_order_without_resending_their_ids(
    app: App, broker: MemoryBroker, runtime: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    approval, keys = app.promise("approval", bool), [str(number) for number in range(40)]
    sent_ids, add = [], WatchHandlers._add
    monkeypatch.setattr(WatchHandlers, "_add", lambda *args: (sent_ids.extend(args[-1]), add(*args)))

    @app.durable_task(name="collect", runtime=runtime)
    async def collect() -> list[str]:
        order = []

        async def ask(key: str) -> None:
            await approval.task(key=key)
            order.append(key)
            if key == "0":  # The broker's watch lacks this task.
                await ask("late")

        async with anyio.create_task_group() as group:
            for key in keys:
                group.start_soon(ask, key)
        return order

    broker.worker(app)
    handle, answers = collect.submit(), [*keys[:29:-1], "0", "late", *keys[1:30]]
    for number, key in enumerate(answers):
        broker.advance(0.1 if number % 3 == 0 or key == "late" else 0.002)
        approval.complete(key, True)
    assert handle.result(timeout=1) == answers
    assert len(sent_ids) < 6 * len(keys)


def test_replaced_task_among_many_waits_is_followed(app: App, broker: MemoryBroker) -> None:
    @app.task(name="later", queue="unserved")
    def later(number: int) -> int:
        return number

    @app.durable_task(name="collect", runtime="asyncio")
    async def collect() -> list[int]:
        calls = [later.options(unique=Debounce(str(number), 2)).task(number) for number in range(20)]
        return await asyncio.gather(*[call.aresult() for call in calls])

    broker.worker(app, queues=["default"])
    handle = collect.submit()
    broker.advance(1)
    later.options(unique=Debounce("7", 2)).submit(700)
    broker.advance(0.5)
    broker.worker(app, queues=["unserved"])
    assert handle.result(timeout=4) == [700 if number == 7 else number for number in range(20)]
