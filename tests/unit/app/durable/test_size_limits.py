"""Durable tasks whose history or waits do not fit into one message. The tests lower those limits."""

import asyncio

import pytest

from tq import App, TaskFailed, limits, sleep, step
from tq.testing import memory_broker
from tq.worker.durable import writer

HOUR = 3600


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


@pytest.mark.parametrize("is_async", [False, True])
def test_replay_reads_every_page_of_the_history(broker, monkeypatch, is_async):
    monkeypatch.setattr(limits, "GRANT_STEP_LOG_BYTES_MAX", 1)
    monkeypatch.setattr(limits, "STEP_LOG_PAGE_BYTES", 1)
    monkeypatch.setattr(writer, "BATCH_BYTES", 1)
    app, calls, runs = App(runtime="asyncio"), [], []

    def work(number: int) -> int:
        calls.append(number)
        return number

    async def awork(number: int) -> int:
        return work(number)

    def job() -> list[int]:
        runs.append([step(work, name="work")(number) for number in range(5)])
        sleep(HOUR)
        return runs[-1]

    async def ajob() -> list[int]:
        runs.append(await asyncio.gather(*map(step(awork, name="work"), range(5))))
        await sleep(HOUR)
        return runs[-1]

    task = app.durable_task(name="job")(ajob if is_async else job)
    broker.run(app)
    assert task.submit().result(timeout=2 * HOUR) == calls == [0, 1, 2, 3, 4]
    assert len(runs) == 2


def test_full_history_fails_the_task_without_repeating_the_unstored_step(broker, monkeypatch):
    monkeypatch.setattr(limits, "STEP_LOG_ROWS_MAX", 3)
    app, calls = App(), []

    @step(name="work")
    async def work(number: int) -> None:
        calls.append(number)

    @app.durable_task(name="job")
    async def job() -> None:
        for number in range(5):
            await work(number)

    broker.run(app)
    with pytest.raises(TaskFailed, match="MemoryLost"):
        job.submit().result(timeout=HOUR)
    assert calls == [0, 1, 2]


def test_task_wakes_for_a_child_that_its_suspension_cannot_list(broker, monkeypatch):
    monkeypatch.setattr(limits, "AWAITED_MAX", 1)
    app = App(runtime="asyncio")

    @app.task(name="child")
    async def child(name: str) -> str:
        return name

    @app.durable_task(name="job")
    async def job() -> str:
        listed = asyncio.create_task(child.options(delay=HOUR).task("listed").aresult())
        await sleep(1)
        name = await child.options(delay=100).task("unlisted")
        listed.cancel()
        return name

    broker.run(app)
    assert job.submit().result(timeout=300) == "unlisted"
