"""Healthy tasks survive crashes and outages. ``make sim KIND=healthy`` runs more seeds."""

import trio

from tests.simulation.cluster.healthy_tasks import play
from tests.support.blocking_waits import ablock_for
from tq import App
from tq.testing import memory_broker


def test_healthy_tasks_survive_their_neighbours():
    assert play(8).killers


def test_healthy_tasks_with_timeouts_survive_outages():
    assert not play(4).is_crashing


def test_suspect_that_waits_for_another_suspect_does_not_deadlock():
    app = App(runtime="trio")

    @app.task(name="child")
    async def child() -> int:
        await trio.sleep(20)
        return 7

    @app.task(name="parent")
    async def parent() -> int:
        return await ablock_for(await child.options(idempotency_key="child").asubmit())

    with memory_broker(lease=6) as broker:
        broker.use(app)
        handle = parent.submit()
        for _ in range(3):
            worker = broker.worker(app)
            broker.advance(1)
            worker.kill()
            broker.advance(10)
        assert [task.crashes for task in broker.client.list().tasks] == [3, 3]
        broker.worker(app)
        assert handle.result(timeout=120) == 7
