"""The tasks that ``crash_at_each_step`` accepts, and the problems that it detects."""

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import trio

from tq import App, Fatal, Retry, TaskFailed, WaitTimeout, Workflow, current, sleep, step
from tq.testing import crash_at_each_step, crashes, memory_broker

app = App(runtime="trio")
counter = itertools.count()
shipped: list[str] = []


@step
async def charge(order: str, cents: int) -> str:
    return f"{order} {cents}"


@step
def charge_here(order: str, cents: int) -> str:
    return f"{order} {cents}"


@app.task
def add(a: int, b: int) -> int:
    return a + b


@app.durable_task
async def sell(order: str, cents: int) -> str:
    receipt = await charge(order, cents)
    await sleep(86_400)
    return f"{receipt} {await add.task(cents, 1)} {await charge(order, 2)}"


@app.task
def sell_sync(order: str) -> str:
    return charge_here(order, 1) + charge_here(order, 2)


@app.task(runtime="asyncio")
async def fails(order: str) -> None:
    await charge(order, 1)
    raise Fatal("no")


@app.task
async def delegates(order: str) -> Workflow[int]:
    await charge(order, 1)
    return add.task(1, 2)


@app.task
async def pays_each_time(order: str) -> str:
    await charge(order, next(counter))
    await charge(order, 2)
    return "done"


@app.task
async def differs(order: str) -> int:
    await charge(order, 1)
    await charge(order, 2)
    return next(counter)


delivered = app.promise("delivered", str)


@app.durable_task
async def waits_in_vain(order: str) -> str:
    await charge(order, 1)
    try:
        return await delivered.task(key=order).aresult(timeout=86_400)
    except WaitTimeout:
        raise Fatal("not delivered") from None


@pytest.mark.parametrize(
    ("task", "args"), [(sell, ("o", 500)), (sell_sync, ("o",)), (fails, ("o",)), (delegates, ("o",))]
)
def test_deterministic_task_passes(task: Any, args: tuple[Any, ...]) -> None:
    crash_at_each_step(task, *args)


@app.task(retry=Retry(max_attempts=1))
def has_a_bug(order: str) -> str:
    return charge_here(order, 1)[100]


def test_task_that_always_fails_by_mistake_warns() -> None:
    with pytest.warns(UserWarning, match="IndexError"):
        crash_at_each_step(has_a_bug, "o")


@app.task(runtime="asyncio")
async def sends_to_threads(order: str) -> list[str]:
    return await asyncio.gather(*(asyncio.to_thread(charge_here, order, cents) for cents in (1, 2)))


@app.task
async def sends_to_a_thread(order: str) -> str:
    return await trio.to_thread.run_sync(charge_here, order, 1)


@pytest.mark.parametrize("task", [sends_to_threads, sends_to_a_thread])
def test_threads_of_a_killed_worker_exit(task: Any) -> None:
    crash_at_each_step(task, "o")
    assert not [thread.name for thread in threading.enumerate() if thread.name.startswith(("asyncio_", "tq-testing"))]


@pytest.mark.usefixtures("unchecked_histories")
def test_new_code_without_progress_counts_as_an_attempt() -> None:
    def deployed(name: str) -> App:
        app = App()

        @app.task(name="sell")
        def sell(order: str) -> int:
            step(key=name)(charge_here.function)(order, 1)
            sleep(86_400)
            return current().attempt

        return app

    with memory_broker() as broker:
        first = broker.run(old := deployed("old"))
        handle = old.tasks["sell"].submit("o")
        broker.advance(60)
        first.stop()
        broker.worker(deployed("new"))
        assert handle.result() == 2


def test_open_promise_is_not_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crashes, "RUN_TIMEOUT_S", 3 * 86_400.0)  # A crash can restart the wait once.
    crash_at_each_step(waits_in_vain, "o")


@app.durable_task
async def ships_concurrently_with_steps(order: str) -> str:
    if not current().is_rerun:
        shipped.clear()
    await charge(order, 1)
    await sleep(86_400)
    if order in shipped:
        raise Fatal("it has left already")
    shipped.append(order)
    return "shipped"


@pytest.mark.parametrize(
    ("task", "fragment"),
    [
        (pays_each_time, "not deterministic"),
        (differs, "after a crash"),
        (ships_concurrently_with_steps, "it has left already"),
    ],
)
def test_nondeterministic_task_is_detected(task: Any, fragment: str) -> None:
    with pytest.raises(AssertionError, match=fragment) as caught:
        crash_at_each_step(task, "o")
    assert "before write" in caught.value.__notes__[0]


@step
async def new_number() -> int:
    return next(counter)


@app.task(runtime="asyncio")
async def numbers_its_branches() -> None:
    async def pay(order: str) -> None:
        await charge(order, await new_number())

    await asyncio.gather(pay("a"), pay("b"))


def test_ambiguous_concurrent_steps_are_detected() -> None:
    with pytest.raises(AssertionError, match=r"step new_number .*step\(key="):
        crash_at_each_step(numbers_its_branches)


@app.task(retry=Retry(max_attempts=1))
def pays_in_a_thread_of_its_own() -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(charge_here, "o", 1).result()


@app.task
async def takes_a_day() -> None:
    await trio.sleep(86_400)


def test_step_in_a_thread_without_context_is_rejected() -> None:
    with memory_broker() as broker:
        broker.run(app)
        takes_a_day.submit()
        with pytest.raises(TaskFailed, match="NotInHandler: step charge_here was called outside any task"):
            pays_in_a_thread_of_its_own.submit().result()
        assert charge_here("o", 1) == "o 1", "the test itself may"


def test_children_of_a_second_app_run_on_the_test_broker() -> None:
    main, second = App(), App("127.0.0.1:1")
    rendered = []

    @second.task(name="render", queue="second")
    def render(text: str) -> str:
        rendered.append(text)
        return text.upper()

    @main.durable_task(name="publish")
    def publish(text: str) -> None:
        assert render.task(text).result() == "HELLO"

    crash_at_each_step(publish, "hello")
    assert set(rendered) == {"hello"}
    assert not second.has_client_override


def test_schedules_do_not_run() -> None:
    scheduled = App()
    ticks = []
    scheduled.cron("@hourly")(scheduled.task(name="tick")(lambda: ticks.append(1)))

    @scheduled.durable_task(name="nap")
    def nap() -> None:
        sleep(7_200)

    crash_at_each_step(nap)
    assert ticks == []


def test_durable_task_that_pauses_fails_the_check() -> None:
    pausing = App()

    @pausing.durable_task(name="drift")
    def drift() -> None:
        charge_here("order", next(counter))

    with pytest.raises(AssertionError, match="charge_here"):
        crash_at_each_step(drift)


def test_worker_also_crashes_before_a_checkpoint_and_before_returning_a_workflow() -> None:
    delegating = App()
    starts = []

    @delegating.task(name="child")
    def child() -> int:
        return 1

    @delegating.task(name="parent")
    def parent() -> Workflow[int]:
        starts.append(current().crashes)
        current().checkpoint(b"saved")
        return child.task()

    crash_at_each_step(parent)
    assert starts.count(1) == 2
