"""Durable operations that start while the broker is unavailable."""

import asyncio

from tq import App, Retry, sleep
from tq.testing import cluster


def test_awaited_child_is_submitted_once_after_a_long_outage():
    app, calls = App(runtime="asyncio"), []

    @app.task(name="child")
    async def child() -> None:
        calls.append("child")

    @app.durable_task(name="parent", retry=Retry(max_attempts=1))
    async def parent() -> None:
        await sleep(0.1)  # This stores the start of the history, for which the submission would otherwise wait.
        await asyncio.sleep(5)
        await child.task()

    with cluster(1, lease=300) as nodes:
        nodes.run(app)
        handle = parent.submit()
        nodes.advance(2)
        nodes.kill(node := nodes.leader)
        nodes.advance(45)
        nodes.restart(node)
        handle.result(timeout=60)
    assert calls == ["child"]
