"""Tasks keep working without each capability. ``test_loop_timers.py`` covers those that concern timeouts."""

import anyio
import pytest
import structlog

from tests.unit.runtime.removal import assert_probe_fails, remove
from tq import App, Retry, sleep, step
from tq.runtime import coroutine_stacks, trio_scopes
from tq.runtime.startup import CAPABILITIES, probe_capabilities
from tq.testing import memory_broker
from tq.worker.logs.warnings import warn_missing_capability

HOUR = 3600


def fail():
    raise AttributeError("renamed")


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_durable_task_completes_without_any_capability(monkeypatch, runtime):
    for capability in CAPABILITIES:
        monkeypatch.setattr(capability, "probe", fail)
        monkeypatch.setattr(capability, "result", None)
        monkeypatch.setattr(capability, "library", None)
    with structlog.testing.capture_logs() as logs:
        probe_capabilities(warn_missing_capability)
    assert [entry["cannot"] for entry in logs] == [capability.purpose for capability in CAPABILITIES]
    app, calls = App(), []

    @step(name="work")
    async def work(name: str) -> None:
        calls.append(name)
        if name == "fails":
            raise LookupError(name)

    async def branch(name):
        await work(name)
        await sleep(HOUR)

    @app.durable_task(name="order", runtime=runtime, retry=Retry(max_attempts=1))
    async def order() -> None:
        try:
            async with anyio.create_task_group() as group:
                group.start_soon(work, "fails")
        except* LookupError:
            await work("handled")
        with anyio.move_on_after(8):
            await sleep(HOUR)
        async with anyio.create_task_group() as group:
            group.start_soon(branch, "a")
            group.start_soon(branch, "b")
        await work("last")

    with memory_broker(lease=HOUR) as broker, app.use(broker.client):
        broker.worker(app)
        handle = order.submit()
        broker.advance(20)
        assert handle.status().state == "waiting"
        handle.result(timeout=2 * HOUR)
    assert sorted(calls) == ["a", "b", "fails", "handled", "last"]


async def in_task_group():
    async with anyio.create_task_group() as group:
        group.start_soon(sleep, HOUR)


@pytest.mark.parametrize(
    ("capability", "runtime", "wait"),
    [(coroutine_stacks.JOINS, "asyncio", in_task_group), (coroutine_stacks.JOINS, "trio", in_task_group)],
)
def test_task_is_suspended_later_if_its_branches_cannot_be_inspected(monkeypatch, capability, runtime, wait):
    app = App()

    @app.durable_task(name="nap", runtime=runtime)
    async def nap() -> None:
        await wait()

    def states():
        handle, found = nap.submit(), []
        for seconds in (2, 5):
            broker.advance(seconds)
            found.append(handle.status().state)
        return found

    with memory_broker(lease=HOUR) as broker, app.use(broker.client):
        broker.worker(app)
        assert states() == ["waiting", "waiting"]
        remove(monkeypatch, capability)
        assert states() == ["running", "waiting"]


def test_probe_notices_an_attribute_that_has_changed_its_meaning(monkeypatch):
    monkeypatch.setattr(trio_scopes, "_enclosing_timeouts", lambda task: [])
    assert_probe_fails(monkeypatch, trio_scopes.CANCEL_SCOPES)
