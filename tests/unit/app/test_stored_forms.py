"""Workers continue the tasks that an app without options stored in 0.14.0. No step repeats, and every key matches."""

import random
from collections import Counter
from types import SimpleNamespace
from typing import Literal

import pytest
from pydantic import BaseModel, Field

from tests.support.json_forms import json_codec
from tests.support.unchecked_histories import beginning_unchecked_histories
from tq import App, Conflict, Fatal, Retry, TaskFailed, current, sleep, step
from tq.testing import memory_broker

DAY = 86_400
clock = SimpleNamespace(second=0)


class Created(BaseModel):
    kind: Literal["created"] = "created"
    order: int
    items: list[str] = Field(default_factory=list)


class Deleted(BaseModel):
    kind: Literal["deleted"] = "deleted"
    order: int


class Stamped(BaseModel):
    second: int = Field(default_factory=lambda: clock.second)


def build_shop(is_old, effects):
    app = App(codec=json_codec() if is_old else None)

    @app.task(name="refund")
    def refund(event: Created | Deleted) -> None:
        effects["refund", event.order, current().step_id] += 1

    @step(name="charge", undo=refund)
    async def charge(event: Created | Deleted) -> Created | Deleted:
        effects["charge", event.order, current().step_id] += 1
        return event

    @app.task(name="ship")
    def ship(event: Created | Deleted) -> str:
        effects["ship", event.order, current().id] += 1
        return type(event).__name__

    @app.durable_task(
        name="sell", unique=lambda event: f"order:{event.order}", order_key=lambda event: str(event.order)
    )
    async def sell(event: Created | Deleted) -> str:
        charged = await charge(event)
        await sleep(600)
        shipped = await ship.task(charged)
        await sleep(600)
        if event.order % 3 == 0:
            raise Fatal("out of stock")
        return shipped

    return SimpleNamespace(app=app, sell=sell, ship=ship)


@pytest.mark.parametrize("seed", range(3))
def test_sagas_survive_crashes_and_mixed_workers(seed):
    choices, effects = random.Random(seed), Counter()
    shops = [build_shop(is_old, effects) for is_old in (True, False)]
    with memory_broker(seed=seed) as broker:
        key = broker.client.create_key("worker", role="worker", queues=["default"]).key
        for shop in shops:
            broker.use(shop.app)
        workers, handles = [broker.worker(shop.app, api_key=key) for shop in shops], {}
        for order in range(6):
            event = choices.choice([Created, Deleted])(order=order)
            first, second = choices.sample(shops, 2)
            handles[order] = (event, first.sell.submit(event))
            assert second.sell.submit(event).id == handles[order][1].id
            broker.advance(choices.randrange(100, 400))
            choices.choice([workers[0].kill, workers[0].stop])()
            workers = [workers[1], broker.worker(choices.choice(shops).app, api_key=key)]
        broker.run_until_done(3600)
        for order, (event, handle) in handles.items():
            if order % 3:
                assert handle.result() == type(event).__name__
            else:
                with pytest.raises(TaskFailed):
                    handle.result()
    expected = [(kind, order) for order in range(6) for kind in ("charge", "ship", "refund")[: 2 if order % 3 else 3]]
    assert sorted(key[:2] for key in effects.elements()) == sorted(expected)


@pytest.mark.parametrize("event", [Created(order=1), Deleted(order=1), Created(order=1, items=["a"])], ids=repr)
def test_idempotency_key_matches_after_the_upgrade(event):
    before, after = (build_shop(is_old, Counter()) for is_old in (True, False))
    with memory_broker() as broker:
        broker.use(before.app)
        broker.use(after.app)
        first = before.ship.options(idempotency_key="17").submit(event)
        assert after.ship.options(idempotency_key="17").submit(event).id == first.id


def test_key_of_a_generated_field_matches_after_the_upgrade_and_conflicts_after_a_rollback():
    def declare(is_old):
        app = App(codec=json_codec() if is_old else None)

        @app.task(name="handle")
        def handle(event: Stamped) -> None: ...

        broker.use(app)
        return handle

    with memory_broker() as broker:
        old, new = declare(is_old=True), declare(is_old=False)
        first = old.options(idempotency_key="1").submit(Stamped())
        clock.second += 1
        assert new.options(idempotency_key="1").submit(Stamped()).id == first.id
        new.options(idempotency_key="2").submit(Stamped())
        clock.second += 1
        with pytest.raises(Conflict):
            old.options(idempotency_key="2").submit(Stamped())


def test_history_of_a_plain_task_continues_without_new_errors():
    def declare(is_old):
        app = App(codec=json_codec() if is_old else None)
        remind = app.task(name="remind")(lambda: None)
        trip = app.durable_task(name="trip", wait_for_cleanup=not is_old)(lambda: None)

        @app.task(name="onboard")
        def onboard() -> None:
            step(effects.append, name="effect")("before")
            remind.options(delay=60, expires_in=1).submit()
            trip.options(undo_after=60).submit()
            sleep(DAY)
            step(effects.append, name="effect")("after")

        return app, onboard

    (old, onboard), (new, _onboard), effects = declare(is_old=True), declare(is_old=False), []
    with memory_broker() as broker:
        with beginning_unchecked_histories():
            worker = broker.run(old)
            handle = onboard.submit()
            broker.advance(600)
        worker.stop()
        broker.run(new)
        handle.result(timeout=2 * DAY)
    assert effects == ["before", "after"]


@pytest.mark.parametrize("began_without", [True, False])
def test_saga_keeps_the_cleanup_rules_with_which_it_began(began_without):
    def declare(is_old):
        app = App(codec=json_codec() if is_old else None)
        release = app.task(name="release")(lambda: released.append(1))

        @app.durable_task(name="trip", wait_for_cleanup=not is_old, retry=Retry(max_attempts=1))
        def trip() -> None:
            step(lambda: None, name="book", undo=release)()
            sleep(600)
            raise ConnectionError

        return app, trip

    ((before, trip), (after, _trip)), released = map(declare, (began_without, not began_without)), []
    with memory_broker() as broker:
        worker = broker.run(before)
        handle = trip.submit()
        broker.advance(300)
        worker.stop()
        broker.run(after)
        with pytest.raises(TaskFailed):
            handle.result(timeout=3600)
        assert released == [1] * (not began_without)
        broker.advance(2 * DAY)
    assert released == [1]
