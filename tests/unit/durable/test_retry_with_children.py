"""Retrying a durable task restarts the children that were cancelled with it."""

import pytest
import trio

from tq import App, TaskFailed, first, group, sleep
from tq.testing import memory_broker

app = App(runtime="trio")


@app.durable_task
def suspended(value: int) -> int:
    sleep(100)
    return value


@app.task
async def slow_to_stop(value: int) -> int:
    try:
        await trio.sleep(100)
    finally:
        with trio.CancelScope(shield=True):
            await trio.sleep(3)
    return value


@app.task
def total(values: list[int]) -> int:
    return sum(values)


async def race():
    return (await first(suspended.task(5), 10_000)).value


async def many():
    async with trio.open_nursery() as nursery:
        for number in range(120):
            nursery.start_soon(suspended.task(number).aresult)
    return 5


WAITS = {
    "suspended": lambda: suspended.task(5),
    "running": lambda: slow_to_stop.task(5),
    "grandchild": lambda: parent.task("running"),
    "chain": lambda: suspended.task(5).then(suspended),
    "group": lambda: group([suspended.task(2), slow_to_stop.task(3)]).then(total),
    "race": race,
    "many": many,
}


@app.durable_task
async def parent(wait: str) -> int:
    return await WAITS[wait]()


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize(("running_s", "cancelled_s"), [(20, 0), (2, 60)])
@pytest.mark.roles(app="operator", reason="retries a task")
def test_one_retry_resumes_the_parent_and_its_children(wait, running_s, cancelled_s):
    with memory_broker() as broker:
        broker.run(app)
        handle = parent.submit(wait)
        broker.advance(running_s)
        assert handle.cancel(wait=60) == "cancelled"
        broker.advance(cancelled_s)
        handle.retry()
        assert handle.result(timeout=1000) == 5


@pytest.mark.roles(app="operator", reason="retries a task")
def test_retry_after_the_deadline_restarts_the_child():
    with memory_broker() as broker:
        broker.run(app)
        handle = parent.options(deadline=60).submit("suspended")
        broker.advance(70)
        assert handle.status().reason == "deadline"
        handle.retry()
        assert handle.result(timeout=1000) == 5


@pytest.mark.roles(app="operator", reason="retries a task")
def test_child_that_an_operator_cancels_after_the_retry_stays_cancelled():
    with memory_broker() as broker:
        broker.run(app)
        handle = parent.submit("suspended")
        broker.advance(20)
        handle.cancel(wait=1)
        handle.retry()
        broker.advance(20)
        (child,) = broker.client.list(type=suspended.name).tasks
        broker.client.cancel(child.id)
        with pytest.raises(TaskFailed, match="TaskCancelled"):
            handle.result(timeout=1000)
