"""Mistakes that silently skip work produce a warning that names the step."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from typing import Any

import pytest
import structlog

from tq import App, Retry, TaskFailed, sleep, step
from tq.testing import memory_broker
from tq.worker.attempts.tracker import STEP_OUTLIVED_EVENT

app = App()
approval = app.promise("approval", bool)


@app.task(name="child")
async def child() -> None: ...


@step
async def notify() -> None: ...


@app.durable_task(runtime="asyncio")
async def makes_mistake(mistake: str) -> None:
    await sleep(0)
    if mistake == "step":
        notify()  # type: ignore[unused-coroutine, unused-ignore]
    elif mistake == "child":
        child.task()  # type: ignore[unused-awaitable, unused-ignore]
    elif mistake == "promise":
        approval.task()  # type: ignore[unused-awaitable, unused-ignore]
    elif mistake == "dropped step":
        _branch = asyncio.ensure_future(notify())  # noqa: RUF006
    else:
        timer = asyncio.ensure_future(sleep(3))
        await asyncio.sleep(1)
        if mistake == "none":
            timer.cancel()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    ("mistake", "names"),
    [
        ("step", ["notify"]),
        ("child", ["child"]),
        ("promise", ["approval"]),
        ("dropped step", ["notify"]),
        ("dropped sleep", ["sleep"]),
        ("none", []),
    ],
)
def test_mistake_is_logged_and_the_task_completes(mistake: str, names: list[str]) -> None:
    with structlog.testing.capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        makes_mistake.submit(mistake).result(timeout=10)
        broker.advance(2)
    assert [entry["step"] for entry in logs if "step" in entry] == names


@step(undo=child)
async def stubborn() -> None:
    for _ in range(2):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(10)


@app.durable_task(runtime="asyncio", timeout=1, retry=Retry(max_attempts=1))
async def times_out() -> Any:
    await stubborn()


def test_step_that_outlives_its_attempt_is_logged() -> None:
    with memory_broker() as broker, app.use(broker.client):
        worker = broker.worker(app)
        times_out.submit()
        broker.advance(12)
        assert [fields["step"] for event, fields in worker.log_events if event == STEP_OUTLIVED_EVENT] == ["stubborn"]


@app.task(runtime="asyncio", retry=Retry(max_attempts=1))
async def collects_its_awaitables() -> None:
    waits: list[Any] = []
    waits.extend(map(sleep, [1, 2]))
    waits.extend(itertools.starmap(notify, [()]))
    [waits][0].extend(map(sleep, [3]))
    await asyncio.gather(*waits)


def test_awaitables_that_a_builtin_collects_are_no_mistake() -> None:
    with structlog.testing.capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        collects_its_awaitables.submit().result(timeout=10)
    assert [entry for entry in logs if "step" in entry] == []


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_unawaited_sleep_behind_an_expression_fails_before_the_next_step(runtime: Any) -> None:
    app, calls = App(), []

    @step(name="send")
    async def send() -> None:
        calls.append("send")

    @app.task(name="hasty", runtime=runtime, retry=Retry(max_attempts=1))
    async def hasty(has_step: bool) -> None:
        {"nap": sleep}["nap"](60)  # type: ignore[unused-awaitable, unused-ignore]
        if has_step:
            await send()

    with memory_broker() as broker:
        broker.run(app)
        for has_step in (False, True):
            with pytest.raises(TaskFailed, match="InvalidState"):
                hasty.submit(has_step).result(timeout=10)
    assert calls == []
