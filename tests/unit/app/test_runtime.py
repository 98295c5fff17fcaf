"""The event loop of an app's coroutines, and the errors that a new user's first task causes."""

import asyncio

import pytest

from tq import App, Finished, InvalidRequest, Retry, TaskFailed, WaitTimeout
from tq.testing import memory_broker
from tq.util.event_loop import current_loop_library

app, loops = App(runtime="asyncio"), {}


@app.resource("unrequested")
async def create() -> None:
    loops["resource"] = current_loop_library()


@app.task
async def default() -> None:
    loops["task"] = current_loop_library()


@app.on_finished(default, queue="default")
async def hook(task: Finished[None]) -> None:
    loops["hook"] = current_loop_library()


@app.task(runtime="trio")
async def mistaken() -> None:
    await asyncio.sleep(1)


def test_apps_runtime_applies_to_tasks_hooks_and_resources():
    with memory_broker() as broker:
        broker.run(app)
        default.submit()
        broker.advance(10)
    assert loops == dict.fromkeys(["resource", "task", "hook"], "asyncio")


def test_asyncio_code_on_trio_reports_the_fix_in_its_first_line_and_in_a_timeout():
    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed) as caught:
            mistaken.options(retry=Retry(max_attempts=1)).submit().result()
        assert 'App(runtime="asyncio")' in caught.value.remote.message.splitlines()[0]
        with pytest.raises(WaitTimeout, match=r"RuntimeError.*runtime="):
            mistaken.submit().result(timeout=2)


def test_unknown_runtime_is_rejected():
    with pytest.raises(InvalidRequest) as caught:
        App(runtime="curio")
    assert caught.value.detail["field"] == "runtime"
