"""The coroutine forms of the methods that complete promises, send signals and retry groups."""

import asyncio

import pytest

from tq import App, Conflict, Fatal, TaskFailed, group
from tq.testing import memory_broker

app = App()
approved = app.promise("approved", int)
added = app.signal("added", int)
runs = []


@app.durable_task
async def wait_for_approval(key: str) -> int:
    return await approved.task(key=key)


@app.durable_task(unique="cart")
async def collect() -> list[int]:
    return [await added.areceive(), await added.areceive()]


@app.task
def fail_once_if_odd(number: int) -> int:
    runs.append(number)
    if number % 2 and runs.count(number) == 1:
        raise Fatal("odd")
    return number


@pytest.fixture(autouse=True)
def broker():
    runs.clear()
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


def test_acomplete_by_key_accepts_only_one_value():
    handle = wait_for_approval.submit("a")
    assert [asyncio.run(approved.acomplete("a", 7)) for _ in range(2)] == [True, False]
    with pytest.raises(Conflict):
        asyncio.run(approved.acomplete("a", 8))
    assert handle.result(10) == 7


def test_acomplete_by_handle():
    handle = approved.task().submit()
    assert [asyncio.run(handle.acomplete(7)) for _ in range(2)] == [True, False]
    assert handle.result(10) == 7


def test_afail_raises_in_the_waiter():
    handle = approved.task().submit()
    assert [asyncio.run(handle.afail("declined")) for _ in range(2)] == [True, False]
    with pytest.raises(TaskFailed, match="declined"):
        handle.result(10)


def test_asettle_reports_whether_a_task_was_waiting(broker):
    handle = wait_for_approval.submit("a")
    broker.advance(10)
    assert [asyncio.run(approved.asettle(key, 7)).was_awaited for key in ("a", "typo")] == [True, False]
    assert handle.result(10) == 7


def test_asend_with_start_starts_one_task_and_drops_repeats():
    handles = [
        asyncio.run(added.asend_with_start(collect.task(), value, idempotency_key=str(value))) for value in (1, 1, 2)
    ]
    assert len({handle.id for handle in handles}) == 1
    assert handles[0].result(10) == [1, 2]


@pytest.mark.roles(app="operator", reason="retries a task")
@pytest.mark.roles(app="operator", reason="retries a group")
def test_aretry_failed_repeats_only_the_failed_members_after_the_delay(broker):
    handle = group([fail_once_if_odd.task(2), fail_once_if_odd.task(1)]).submit()
    broker.advance(10)
    asyncio.run(handle.aretry_failed(delay=60))
    broker.advance(50)
    assert sorted(runs) == [1, 2]
    assert (handle.result(60), sorted(runs)) == ([2, 1], [1, 1, 2])
