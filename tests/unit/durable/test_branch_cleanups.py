"""The cleanup of a branch that a task group or nursery cancels is retried, or else counts as failed."""

import asyncio
from contextlib import nullcontext

import anyio
import pytest
import trio

from tests.unit.durable.locking_shop import HOUR, Shop, fail
from tq import Fatal, sleep, step
from tq.testing import memory_broker


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def start(broker, shop, body, **options):
    task = shop.declare(body, **options)
    broker.run(shop.app)
    handle = task.submit()
    broker.advance(60)
    return handle


@pytest.mark.parametrize("items", ["23", "32"])
@pytest.mark.parametrize("error", [ConnectionError, SystemExit])
def test_unwinding_nursery_retries_a_failed_cleanup_before_the_enclosing_one(broker, items, error):
    async def branch(shop, item):
        async with shop.alocked(item):
            await sleep(HOUR)

    async def body(shop):
        async with shop.alocked("1"), trio.open_nursery() as nursery:
            for item in items:
                nursery.start_soon(branch, shop, item)

    shop = Shop("trio")
    fail(shop, "unlock2", error, 2)
    handle = start(broker, shop, body)
    assert handle.cancel(wait=HOUR) == "cancelled"
    assert [shop.log.count(f"unlock{item}") for item in "123"] == [1, 3, 1]
    assert (shop.log[-1], handle.explain().facts["cleanup"]) == ("unlock1", "complete")


@step
async def slow() -> None:
    await anyio.sleep(10)


@step
async def decline() -> None:
    await anyio.sleep(5)
    raise Fatal("declined")


async def run_until_declined(runtime, branch, shop):
    if runtime == "trio":
        async with trio.open_nursery() as nursery:
            nursery.start_soon(decline)
            nursery.start_soon(branch, shop)
    else:
        async with asyncio.TaskGroup() as group:
            group.create_task(decline())
            group.create_task(branch(shop))


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
@pytest.mark.parametrize("is_enclosed", [False, True])
def test_cleanup_is_retried_after_a_cancellation_outside_steps(runtime, is_enclosed):
    async def branch(shop):
        async with shop.alocked("2"):
            await anyio.sleep(20)

    async def body(shop):
        async with shop.alocked("1") if is_enclosed else nullcontext():
            await run_until_declined(runtime, branch, shop)

    shop = Shop(runtime)
    fail(shop, "unlock2", ConnectionError, 2)
    assert shop.run(body).state == "dead"
    assert [name for name in shop.log if "unlock" in name] == ["unlock2"] * 3 + ["unlock1"] * is_enclosed


async def in_cleanup(shop):
    try:
        await shop.alock()
    finally:
        await slow()


async def in_inner_cleanup(shop):
    async with shop.alocked("outer"):
        await in_cleanup(shop)


async def in_body(shop):
    async with shop.alocked():
        await slow()


async def after_own_timeout(shop):
    try:
        await shop.alock()
    finally:
        with anyio.move_on_after(1):
            await slow()
    await in_body(shop)


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
@pytest.mark.parametrize(
    ("branch", "status"),
    [(in_cleanup, "failed"), (in_inner_cleanup, "failed"), (in_body, "complete"), (after_own_timeout, "complete")],
)
def test_cleanup_that_another_branch_interrupts_has_failed(broker, runtime, branch, status):
    async def body(shop):
        await run_until_declined(runtime, branch, shop)

    handle = start(broker, Shop(runtime), body, owner="acme")
    assert (handle.status().state, handle.explain().facts["cleanup"]) == ("dead", status)
