"""``now`` and ``anow``, and event loops that run for ten virtual years."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from tq import App, Middleware, Retry, TaskFailed, anow, current, now, sleep, step
from tq.testing import inline, memory_broker

START = datetime(2031, 5, 1, tzinfo=UTC)
YEAR = timedelta(days=365)


def test_replays_repeat_each_reading_of_the_clusters_clock() -> None:
    app, runs = App(edition=2027), []

    @app.durable_task(name="job")
    def job() -> None:
        runs.append(times := [now()])
        sleep(3600)
        times += [step(name="read")(lambda: now().isoformat())(), now()]
        sleep(3600)

    with inline(app, start=START) as broker:
        handle = job.submit()
        handle.result()
        names = [each.name for each in broker.client.steps(handle.id).steps]
    later = START + timedelta(hours=1)
    assert runs == [[START], *[[START, later.isoformat(), later]] * 2]
    assert names == ["tq.now", "sleep", "read", "tq.now", "sleep"]


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_loop_runs_for_ten_years(runtime: str) -> None:
    app = App(edition=2027, runtime=runtime)

    @step(name="read")
    async def read() -> datetime:
        started = now()
        await anyio.sleep(0.001)
        return started

    @app.durable_task(name="loop")
    async def loop(years: list[int]) -> list[int]:
        years += [(await read() - START) // YEAR, (await anow() - START) // YEAR]
        if len(years) > 20:
            return years
        await sleep(YEAR)
        return loop.continue_as_new(years)

    with memory_broker(start=START) as broker:
        broker.run(app)
        assert loop.submit([]).result(timeout=11 * YEAR) == sorted([*range(11)] * 2)


def test_plain_task_reads_the_virtual_clock_without_a_history() -> None:
    app = App(edition=2027)

    @app.task(name="job")
    async def job() -> list[datetime]:
        return [now(), await anow()]

    with inline(app, start=START):
        assert job.submit().result() == [START, START]


def test_plain_task_with_steps_stores_no_reading() -> None:
    app, readings = App(), []

    @step(name="fetch")
    async def fetch() -> None: ...

    @app.task(name="job", retry=Retry(max_attempts=3, backoff_base=60))
    async def job() -> None:
        await fetch()
        readings.append(now())
        if current().attempt < 3:
            raise ConnectionError

    with inline(app) as broker:
        handle = job.submit()
        handle.result()
        assert [each.name for each in broker.client.steps(handle.id).steps] == ["fetch"]
    assert len(set(readings)) == 3


def test_middleware_around_a_durable_task_stores_no_reading() -> None:
    readings = []

    class Audit(Middleware):
        def before(self, ctx) -> None:
            readings.append(now())

        def after(self, ctx, outcome) -> None:
            readings.append(now())

    app = App(edition=2027, worker_middleware=[Audit()])

    @app.durable_task(name="job")
    def job() -> None:
        sleep(now() + timedelta(hours=1))

    with inline(app, start=START) as broker:
        handle = job.submit()
        handle.result()
        assert [each.name for each in broker.client.steps(handle.id).steps] == ["tq.now", "sleep"]
    assert (readings[0], readings[-1]) == (START, START + timedelta(hours=1))


def test_blocking_call_in_a_durable_coroutine_is_rejected() -> None:
    app = App(edition=2027)

    @app.durable_task(name="job", give_up_on=Exception)
    async def job() -> None:
        now()

    with inline(app), pytest.raises(TaskFailed, match="anow"):
        job.submit().result()


def test_system_clock_is_read_outside_a_task() -> None:
    before = time.time()
    assert before - 0.001 <= now().timestamp() <= time.time() + 0.001
