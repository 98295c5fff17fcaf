"""A rehearsal omits the writes that it causes, but not those of an asyncio task that the function has left running."""

import asyncio
from contextvars import copy_context

import pytest

from tests.unit.durable.locking_shop import Declined, Shop, fail


async def pay(shop):
    try:
        await shop.acollect()
    except Declined:
        await shop.amail()


async def cancels_directly(child):
    await child.acancel()


async def cancels_in_new_task(child):
    await asyncio.gather(child.acancel())


async def cancels_later(child):
    await asyncio.sleep(1)
    await child.acancel()


def run(body):
    shop = Shop()
    fail(shop, "collect", Declined, 1)
    ship = shop.app.task(name="ship", delay=60)(lambda: shop.log.append("ship"))

    async def order(shop):
        await body(shop, await ship.asubmit())
        await asyncio.sleep(5)

    assert shop.run(order).state == "completed"
    return shop.log


@pytest.mark.parametrize("cancel", [cancels_directly, cancels_in_new_task])
def test_task_that_was_started_on_first_use_keeps_writing(cancel):
    queue, servers = asyncio.Queue(), []

    async def serve():
        await cancel(await queue.get())

    async def body(shop, child):
        if not servers:
            servers.append(asyncio.create_task(serve()))
        await pay(shop)
        queue.put_nowait(child)

    assert run(body) == ["collect", "mail"]


@pytest.mark.parametrize("cancel", [cancels_directly, cancels_later])
def test_task_that_a_rehearsal_has_caused_writes_nothing(cancel):
    tasks = []

    async def body(shop, child):
        is_paid = False
        try:
            await pay(shop)
            is_paid = True
        finally:
            if not is_paid:
                tasks.append(asyncio.create_task(cancel(child)))

    assert run(body) == ["collect", "mail", "ship"]


def test_context_that_was_copied_on_first_use_keeps_writing():
    shop, contexts = Shop(), []
    fail(shop, "collect", Declined, 1)
    ship = shop.app.task(name="ship", delay=60)(lambda: shop.log.append("ship"))

    def order(shop):
        child = ship.submit()
        contexts.append(copy_context())
        try:
            shop.collect()
        except Declined:
            shop.mail()
        contexts[0].run(child.cancel)  # A thread that inherits its creator's context calls it in the same way.

    assert (shop.run(order).state, shop.log) == ("completed", ["collect", "mail"])
