"""Virtual time waits for aiosqlite, which runs its queries in its own thread."""

import asyncio

import aiosqlite
import pytest

from tq import App, Retry, resource
from tq.testing import asyncio_loop, memory_broker

SLOW_QUERY = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100000) SELECT max(i) FROM n"


def test_queries_take_no_virtual_time_and_their_resource_is_closed():
    app, closed = App(), []

    @app.resource("db")
    async def connect():
        async with aiosqlite.connect(":memory:") as db:
            yield db
            closed.extend(await db.execute_fetchall(SLOW_QUERY))

    @app.task(timeout=1)
    async def count(db=resource()) -> int:
        ((total,),) = await db.execute_fetchall(SLOW_QUERY)
        return total

    with memory_broker() as broker:
        broker.run(app)
        handle = count.submit()
        broker.run_until_idle()
        assert handle.status().state == "completed"
        assert handle.result() == 100_000
    assert closed == [(100_000,)]


@pytest.mark.parametrize("waits_for", ["timer", "broker"])
def test_a_query_that_waits_for_a_lock_lets_the_holder_continue(waits_for, tmp_path, monkeypatch):
    monkeypatch.setattr(asyncio_loop, "QUERY_WAIT_S_MAX", 0.05)
    app = App()
    notify = app.task(name="notify")(lambda: None)

    @app.task(retry=Retry(max_attempts=1))
    async def order() -> None:
        async with aiosqlite.connect(tmp_path / "shop.db") as db:
            await db.execute("BEGIN IMMEDIATE")
            await (asyncio.sleep(1) if waits_for == "timer" else notify.asubmit())
            await db.commit()

    with memory_broker() as broker:
        broker.run(app, concurrency=3)
        handles = order.submit_many([()] * 3)
        broker.run_until_done()
        assert [handle.status().state for handle in handles] == ["completed"] * 3
