"""A test does not wait forever for a paused task, but gives it the chance to recover."""

import asyncio
import itertools

import pytest

from tq import App, WaitTimeout, sleep, step
from tq.testing import inline, memory_broker


@step
async def hold(reference: int) -> None: ...


def declare(next_reference, delays=()):
    app, delays = App(), iter(delays)

    @app.durable_task(name="book")
    async def book() -> str:
        await asyncio.sleep(next(delays, 0))
        await hold(next_reference())
        await sleep(3600)
        return "booked"

    return app, book


def test_inline_returns_and_warns_once(caplog):
    app, book = declare(itertools.count().__next__)
    with inline(app):
        assert book.submit().status().divergence.recorded == "hold"
    (record,) = caplog.records
    assert "uuid4" in record.getMessage()


def test_wait_explains_the_pause_and_a_later_wait_sees_the_fix():
    references = itertools.count()
    app, book = declare(lambda: next(references))
    with memory_broker() as broker:
        broker.run(app)
        handle = book.submit()
        with pytest.raises(WaitTimeout, match=f"{handle.id} is paused.*`hold`"):
            handle.result()
        references = itertools.repeat(0)
        assert handle.result() == "booked"


def test_inline_waits_for_a_slow_replay():
    app, book = declare(lambda: 0, delays=[0, *[100] * 20])
    with inline(app):
        assert book.submit().status().state == "completed"
