"""Every run sees the same outcome of a step whose function catches a cancellation."""

import asyncio
from typing import Any

import pytest
import trio

from tq import App, Retry, sleep, step
from tq.testing import memory_broker

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

app = App(runtime="trio")
outcomes: list[str] = []
tries: list[str] = []


async def crawl(reaction: str) -> str:
    tries.append(reaction)
    if len(tries) > 1:
        return "second try"
    try:
        await asyncio.sleep(1000)
    except asyncio.CancelledError:
        if "uncancel" in reaction:
            asyncio.current_task().uncancel()  # type: ignore[union-attr]
        await asyncio.sleep(1)
        if "raise" in reaction:
            raise ValueError("interrupted") from None
    return "partial"


async def index(reaction: str) -> None:
    retry = Retry(max_attempts=2, backoff_base=30) if "retry" in reaction else None
    crawling = asyncio.create_task(step(retry=retry)(crawl)(reaction))
    await sleep(1)
    crawling.cancel()
    try:
        outcomes.append(await crawling)
    except (asyncio.CancelledError, ValueError) as error:
        outcomes.append(type(error).__name__)
    await sleep(10)


TASKS: list[Any] = [
    app.task(name="plain", runtime="asyncio")(index),
    app.durable_task(name="durable", runtime="asyncio")(index),
]


def run(task: Any, *args: Any) -> list[str]:
    outcomes.clear()
    tries.clear()
    with memory_broker() as broker:
        broker.run(app)
        task.submit(*args).result(timeout=100)
    return outcomes


@pytest.mark.parametrize("task", TASKS, ids=lambda task: task.name)
@pytest.mark.parametrize(
    ("reaction", "expected"),
    [("return", "partial"), ("uncancel", "partial"), ("raise", "ValueError"), ("raise and retry", "second try")],
)
def test_replay_on_asyncio_absorbs_the_cancellation(task: Any, reaction: str, expected: str) -> None:
    assert run(task, reaction) == [expected] * 2


@step
async def crawl_on_trio() -> str:
    with trio.CancelScope(shield=True):
        await trio.sleep(3)
    return "shielded"


@app.durable_task
async def index_on_trio() -> None:
    outcome = ["cancelled"]

    async def branch() -> None:
        outcome[0] = await crawl_on_trio()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(branch)
        await sleep(1)
        nursery.cancel_scope.cancel()
    outcomes.extend(outcome)
    await sleep(10)


def test_replay_on_trio_repeats_the_cancellation() -> None:
    assert run(index_on_trio) == ["cancelled"] * 2


def test_error_of_an_awaited_future_is_located_in_the_step():
    app = App(runtime="trio")

    @step(name="reserve")
    async def reserve() -> None:
        loop = asyncio.get_running_loop()
        response = loop.create_future()
        loop.call_soon(response.set_exception, TimeoutError())
        await response

    @app.task(name="book", retry=Retry(max_attempts=1))
    async def book() -> None:
        await reserve()

    with memory_broker() as broker:
        broker.run(app)
        book.submit()
        broker.run_until_done()
        assert [group.place for group in broker.client.failures()] == ["durable/test_absorbed_cancellation.py:reserve"]
