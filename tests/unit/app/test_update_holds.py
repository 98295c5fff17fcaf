"""Updates of tasks that have not started, but that the broker holds or that a worker has prefetched."""

import pytest
import trio

from tests.unit.app.shop import Shop
from tq import Fatal, InvalidState, Snooze, current, group, step
from tq.statemachine.tasks.update import Hold

pytestmark = pytest.mark.roles(app="operator", reason="calls `retry`")

HOUR = 3_600


def start(shop, task, *args):
    shop.broker.worker(shop.app)
    handle = task.submit(*args)
    shop.advance(1)
    return handle


def crashed(shop):
    @shop.app.task(name="slow", runtime="trio")
    async def slow() -> None:
        await trio.sleep(5)

    handle, worker = slow.submit(), shop.broker.worker(shop.app)
    shop.advance(1)
    worker.kill()
    shop.advance(HOUR)
    return handle


def paused_a_limit(shop):
    limit = shop.app.limit("api", rate="10/s")

    @shop.app.task(name="calls", limits=[limit])
    def calls() -> None:
        if shop.now_s < 60:
            raise Snooze(60, pause=limit)

    return start(shop, calls)


def waits_for_a_steps_limit(shop):
    call = step(lambda number: number, name="call", limits=[shop.app.limit("api", rate="1/h")])
    handle = start(shop, shop.app.durable_task(name="calls")(lambda: [call(1), call(2)]))
    shop.advance(60)
    return handle


def in_a_snoozed_batch(shop):
    @shop.app.batch_task(name="index", size=2, wait=0.1)
    def index(texts: list[str]) -> list[str]:
        if shop.now_s < 60:
            raise Snooze(60)
        return texts

    index.submit("a")
    return start(shop, index, "b")


def restarts_its_children(shop):
    handle = start(shop, shop.awaits(lambda: shop.call("child", delay=60)))
    shop.advance(10)
    handle.cancel(wait=60)
    handle.retry(delay=60)
    return handle


def compensates(shop):
    pay = step(lambda: None, name="pay", undo=shop.app.task(name="refund")(lambda: None).options(delay=60))

    @shop.app.durable_task(name="saga")
    def saga() -> None:
        pay()
        raise Fatal("sold out")

    start(shop, saga)
    (refund,) = shop.client.list_all(type="refund")
    return shop.app.handle(refund.id)


HELD = {
    Hold.CRASH: [crashed],
    Hold.LIMIT: [paused_a_limit, waits_for_a_steps_limit, in_a_snoozed_batch],
    Hold.CHILDREN: [restarts_its_children],
    Hold.COMPENSATION: [compensates],
}


@pytest.mark.parametrize(("hold", "prepare"), [(hold, prepare) for hold in Hold for prepare in HELD[hold]])
def test_held_task_is_not_updated_and_still_completes(hold, prepare):
    with Shop().running() as shop:
        handle = prepare(shop)
        before = handle.status()
        for changes in ({"delay": HOUR}, {"priority": 1}, {"delay": 0, "priority": 255}):
            with pytest.raises(InvalidState) as rejection:
                handle.update(**changes)
            assert hold.value in str(rejection.value)
        after = handle.status()
        assert (after.state, after.due_at, after.priority) == (before.state, before.due_at, before.priority)
        shop.broker.worker(shop.app)
        handle.result()


def test_prefetched_task_can_be_updated_once_its_worker_has_returned_it():
    with Shop().running() as shop:

        @shop.app.task(name="mail", runtime="trio")
        async def mail() -> None:
            shop.started_s[current().id] = shop.now_s
            await trio.sleep(0.002)

        worker = shop.broker.worker(shop.app, concurrency=1)
        worker.core.prefetch._limit = 250  # Simulated workers do not prefetch by default.
        campaign = group([mail.task() for _ in range(60)]).submit()
        shop.advance(0.06)
        id = max(task.id for task in shop.client.list_all(state="running", type="mail"))
        with pytest.raises(InvalidState):
            shop.client.update(id, not_before=shop.at(100))
        worker.stop()
        shop.advance(1)
        assert id not in shop.started_s
        assert shop.client.update(id, not_before=shop.at(100)) == "scheduled"

        campaign.cancel(wait=60)
        campaign.retry()
        shop.broker.worker(shop.app)
        campaign.result()
        assert 100 <= shop.started_s[id] < 101
