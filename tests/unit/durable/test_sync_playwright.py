"""Playwright's synchronous API registers an asyncio loop, but its caller is not a coroutine."""

import asyncio

import greenlet
import pytest
import uvloop
from playwright.sync_api import sync_playwright

from tq import App, Retry, current, sleep, step
from tq.testing import memory_broker
from tq.util.event_loop import current_loop_library


def test_steps_waits_and_checkpoints_work():
    app, visited = App(), []

    @app.task(retry=Retry(max_attempts=1))
    def save() -> bytes:
        with sync_playwright():
            current().checkpoint(b"saved")
            return current().checkpoint_data

    @app.durable_task(retry=Retry(max_attempts=1))
    def browse() -> None:
        with sync_playwright():
            step(name="visit")(visited.append)(1)
            sleep(3600)
            step(name="visit")(visited.append)(2)

    with memory_broker() as broker:
        broker.run(app)
        assert save.submit().result() == b"saved"
        browse.submit().result(timeout=7200)
    assert visited == [1, 2]


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_callbacks_and_greenlets_of_a_running_loop_are_asynchronous(run):
    async def main():
        future = asyncio.Future()
        future.get_loop().call_soon(lambda: future.set_result(current_loop_library()))
        return await future, greenlet.greenlet(current_loop_library).switch()

    assert run(main()) == ("asyncio", "asyncio")
