"""Changing a task by a key that has no holder."""

import pytest
import trio

from tests.unit.app.shop import Shop
from tq import App, Client, InvalidRequest, NotFound, Unique, WaitTimeout
from tq.testing import memory_broker


@pytest.fixture
def shop():
    with Shop().running() as shop:
        shop.old = shop.call("old", unique="k").submit()
        shop.advance(1)
        assert shop.app.client.cancel(Unique("k")) == "cancelling"
        yield shop


def test_repeated_cancellation_waits_for_the_stopping_holder(shop):
    with pytest.raises(NotFound) as raised:
        shop.app.client.cancel(Unique("k"), wait=30)
    assert raised.value.detail["stopping"] == [shop.old.id]
    assert (shop.old.status().state, list(shop.stopped_s)) == ("cancelled", ["old"])


def test_wait_for_the_stopping_holder_can_time_out(shop):
    with pytest.raises(WaitTimeout):
        shop.app.client.cancel(Unique("k"), wait=1)
    assert shop.old.status().state == "running"


@pytest.mark.parametrize(("method", "options"), [("cancel", {}), ("update", {"delay": 0})])
def test_call_without_a_wait_names_the_stopping_holder(shop, method, options):
    with pytest.raises(NotFound) as raised:
        getattr(shop.app.client, method)(Unique("k"), **options)
    assert (raised.value.detail["stopping"], shop.stopped_s) == ([shop.old.id], {})


def test_stopping_holder_does_not_wait_for_itself():
    app, seen = App(runtime="asyncio"), []

    @app.task(name="book", unique="own", runtime="trio")
    async def book() -> None:
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True), pytest.raises(NotFound) as raised:
                await app.acall(Client.cancel, Unique("own"), wait=3)
            seen.extend(raised.value.detail["stopping"])

    with memory_broker() as broker:
        broker.run(app)
        handle = book.submit()
        broker.advance(1)
        handle.cancel(wait=60)
    assert seen == [handle.id]


def test_other_key_does_not_wait(shop):
    with pytest.raises(NotFound) as raised:
        shop.app.client.cancel(Unique("other"), wait=30)
    assert (raised.value.detail, shop.stopped_s) == ({"purged": False}, {})


@pytest.mark.parametrize(("method", "options"), [("cancel", {}), ("update", {"delay": 0})])
def test_plain_key_is_rejected_with_the_class_to_use(shop, method, options):
    with pytest.raises(InvalidRequest, match=Unique.__name__):
        getattr(shop.app.client, method)("k", **options)
