"""Resources with ``lazy=True``."""

import subprocess
import sys
import threading
from contextlib import ExitStack

import anyio
import pytest
import trio

from tq import App, Retry, TaskFailed, resource
from tq.errors import ConfigError
from tq.testing import memory_broker
from tq.worker.lazy_resources import LazyResource

RUNTIMES = ["trio", "asyncio"]


def declare(runtime, is_factory_async, failures=0):
    app, events = App(), []

    def load():
        events.append("open")
        if len(events) <= failures:
            raise RuntimeError("no GPU")
        yield 7
        events.append("close")

    async def aload():
        async with anyio.create_task_group():
            await anyio.sleep(10)
            for value in load():
                yield value

    def embed(model: int = resource()) -> int:
        return model

    async def aembed(model: int = resource()) -> int:
        return model

    app.resource("model", lazy=True)(aload if is_factory_async else load)
    task = app.task(name="embed", runtime=runtime)(aembed) if runtime else app.task(name="embed")(embed)
    return app, task, events


FORMS = pytest.mark.parametrize("form", [(None, False), *[(name, kind) for name in RUNTIMES for kind in (False, True)]])


@FORMS
def test_resource_is_created_once_on_first_use_and_closed_with_the_worker(form):
    app, embed, events = declare(*form)
    with memory_broker() as broker:
        broker.run(app)
        broker.advance(60)
        assert events == []
        assert [handle.result() for handle in embed.submit_many([()] * 3)] == [7, 7, 7]
        assert events == ["open"]
    assert events == ["open", "close"]


@FORMS
def test_failing_factory_fails_only_the_attempt(form):
    app, embed, _events = declare(*form, failures=2)
    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed, match="ResourceFailed"):
            embed.options(retry=Retry(max_attempts=1)).submit().result()
        handle = embed.submit()
        assert (handle.result(), handle.status().attempt) == (7, 2)


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_async_factory_continues_after_the_first_tasks_timeout(runtime):
    app, embed, events = declare(runtime, True)
    with memory_broker() as broker:
        broker.run(app)
        assert embed.options(timeout=2).submit().result() == 7
        assert events == ["open"]


async def test_blocking_factory_continues_after_a_cancelled_wait():
    proceed, calls = threading.Event(), []

    def create(_stack):
        calls.append(proceed.wait(60))
        return 7

    lazy = LazyResource(create, ExitStack())
    with trio.move_on_after(0):
        await lazy.aget()
    proceed.set()
    assert (await lazy.aget(), calls) == (7, [True])


def test_flag_must_be_a_boolean():
    with pytest.raises(ConfigError):
        App().resource("model", lazy="no")


# ---- Lazy resource loops ----
# A lazy factory on the main thread leaves `asyncio.get_event_loop()` working.

# Only a new interpreter has a main thread whose loop was never set.
PROGRAM = """
import asyncio, contextlib, sys
from tq.worker.lazy_resources import LazyResource

def create(factory):
    assert LazyResource(lambda stack: factory(), contextlib.ExitStack()).create_in_this_thread()

def run():
    asyncio.run(asyncio.sleep(0))

def set_and_close():
    asyncio.set_event_loop(asyncio.new_event_loop())
    asyncio.get_event_loop().close()

asyncio.set_event_loop(None)
loop = asyncio.new_event_loop()
for factory in (lambda: asyncio.set_event_loop(loop), run, set_and_close):
    create(factory)
    assert asyncio.get_event_loop() is loop
"""


def test_factory_that_runs_its_own_loop_preserves_the_current_one():
    process = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
