"""The timeouts of a run are found on asyncio's own loop and on loops that hide their timers."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tq.worker.context import CURRENT, Context
from tq.worker.durable.loop_timers import has_asyncio_timeout, track_timeouts


def new_context() -> Context:
    return Context(bytes(16), "t", "q", 1, 0, 1, None, {})


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
@pytest.mark.parametrize("style", ["timeout", "wait_for", "wait"])
def test_timeout_is_found_only_while_it_is_active(library: str, style: str) -> None:
    context = new_context()

    async def look() -> list[bool]:
        await asyncio.sleep(0)
        return [has_asyncio_timeout(context), has_asyncio_timeout(new_context())]

    async def run() -> list[Any]:
        track_timeouts(asyncio.get_running_loop())
        CURRENT.set(context)
        inside = asyncio.ensure_future(look())
        if style == "timeout":
            async with asyncio.timeout(1000):
                await inside
        else:
            await (asyncio.wait_for(inside, 1000) if style == "wait_for" else asyncio.wait([inside], timeout=1000))
        return [inside.result(), await look()]

    with asyncio.Runner(loop_factory=pytest.importorskip(library).new_event_loop) as runner:
        assert runner.run(run()) == [[True, False], [False, False]]
