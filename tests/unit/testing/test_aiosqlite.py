"""Virtual time waits for aiosqlite, which runs its queries in its own thread."""

import aiosqlite

from tq import App, resource
from tq.testing import memory_broker

SLOW_QUERY = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100000) SELECT max(i) FROM n"


def test_queries_take_no_virtual_time_and_their_resource_is_closed():
    app, closed = App(edition=2027), []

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
