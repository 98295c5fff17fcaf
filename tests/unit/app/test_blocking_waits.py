"""A task that would block on an unfinished task fails or pauses, instead of keeping its slot."""

from contextlib import suppress

import pytest

from tq import App, Middleware, TaskFailed, WaitTimeout, as_completed, first, group, step
from tq.contrib.celery import Celery
from tq.testing import memory_broker

WAITS = {
    "handle": lambda shop: shop.later.submit().result(),
    "timeout": lambda shop: shop.later.submit().result(timeout=60),
    "id": lambda shop: shop.app.handle(shop.later.submit().id).result(),
    "chain": lambda shop: shop.later.task().then(shop.later.task()).submit().result(),
    "group": lambda shop: group([shop.later.task()]).submit().results(),
    "promise": lambda shop: shop.approval.task(key="one").submit().result(),
    "as_completed": lambda shop: list(as_completed([shop.later.submit()])),
    "stream": lambda shop: list(shop.later.submit().stream()),
}
WAITS_IN_STEPS = {
    **WAITS,
    "workflow": lambda shop: shop.later.task().result(),
    "first": lambda shop: first(shop.later.task(), 60),
}


async def _await_group(shop):
    await (await group([shop.later.task()]).asubmit()).aresults()


async def _await_handle(shop):
    await (await shop.later.asubmit()).aresult()


async def _await_completed(shop):
    await anext(as_completed([await shop.later.asubmit()]))


async def _await_stream(shop):
    await anext(aiter((await shop.later.asubmit()).stream()))


async def _block_loop(shop):
    (await shop.later.asubmit()).result()


ASYNC_WAITS = [_await_handle, _await_group, _await_completed, _await_stream, _block_loop]


class Shop:
    """An app with a task that cannot finish during the first seconds after its submission."""

    def __init__(self, **options):
        self.app = App(**options)
        self.calls = []
        self.approval = self.app.promise("approval", bool)

        @self.app.task(name="child")
        def child(_previous: int = 0) -> int:
            return 1

        self.child, self.later = child, child.options(delay=10)

    def run(self, task, *args):
        with memory_broker() as broker:
            broker.run(self.app)
            handle = task.submit(*args)
            broker.advance(120)
            return handle.status()


def assert_refused(info):
    assert (info.state, info.attempt) == ("dead", 1)
    error_type, message, *_ = info.error
    assert error_type.endswith("BlockingWait")
    assert "workflow" in message
    assert "@app.durable_task" in message


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("caught", [Exception, BaseException])
def test_plain_task_fails_even_if_it_catches_the_error(wait, caught):
    shop = Shop()

    @shop.app.task(name="parent")
    def parent() -> None:
        with suppress(caught):
            WAITS[wait](shop)
        shop.calls.append("continued")

    assert_refused(shop.run(parent))
    assert shop.calls == (["continued"] if caught is BaseException else [])


@pytest.mark.parametrize("wait", ASYNC_WAITS)
@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_async_task_fails(wait, runtime):
    shop = Shop(runtime=runtime)

    @shop.app.task(name="parent")
    async def parent() -> None:
        with suppress(Exception):
            await wait(shop)

    assert_refused(shop.run(parent))


@pytest.mark.parametrize("wait", WAITS_IN_STEPS)
@pytest.mark.parametrize("decorator", ["task", "durable_task"])
def test_wait_in_a_step_pauses_the_task_without_repeating_the_step(wait, decorator):
    shop = Shop()

    @step(name="order")
    def order() -> None:
        shop.calls.append("order")
        with suppress(Exception):
            WAITS_IN_STEPS[wait](shop)

    @getattr(shop.app, decorator)(name="parent")
    def parent() -> None:
        order()
        shop.calls.append("continued")

    info = shop.run(parent)
    assert (info.ended, info.reason, shop.calls) == (False, "diverged", ["order"])


@pytest.mark.parametrize("wait", ASYNC_WAITS)
@pytest.mark.parametrize("timeout", [None, 60])
def test_wait_in_an_async_step_pauses_the_task(wait, timeout):
    shop = Shop(runtime="asyncio")

    @step(name="order", timeout=timeout)
    async def order() -> None:
        shop.calls.append("order")
        await wait(shop)

    @shop.app.durable_task(name="parent")
    async def parent() -> None:
        await order()

    info = shop.run(parent)
    assert (info.ended, info.reason, shop.calls) == (False, "diverged", ["order"])


@pytest.mark.parametrize("wait", ["handle", "chain", "group", "as_completed"])
def test_durable_parents_complete_on_one_slot(wait):
    shop = Shop()
    parent = shop.app.durable_task(name="parent")(lambda: WAITS[wait](shop) and None)
    with memory_broker() as broker:
        broker.run(shop.app, concurrency=1)
        assert [handle.result() for handle in parent.submit_many([()] * 3)] == [None] * 3


def test_task_may_poll_block_explicitly_and_read_finished_tasks():
    shop = Shop()

    @shop.app.task(name="parent")
    def parent() -> None:
        handle = shop.later.submit()
        with pytest.raises(WaitTimeout):
            handle.result(timeout=0)
        shop.app.client.wait(handle.id)
        shop.calls += [handle.result(), list(as_completed([handle])) == [handle], list(handle.stream())]

    assert (shop.run(parent).state, shop.calls) == ("completed", [1, True, []])


def test_failed_task_completes_once_it_is_durable():
    shop = Shop()
    parent = shop.app.task(name="parent")(lambda: WAITS["handle"](shop))
    with memory_broker() as broker:
        worker = broker.run(shop.app)
        handle = parent.submit()
        with pytest.raises(TaskFailed):
            handle.result()
        worker.stop()
        fixed = Shop()
        fixed.app.durable_task(name="parent")(lambda: WAITS["handle"](fixed))
        broker.run(fixed.app)
        broker.client.retry(handle.id)
        assert handle.result() == 1


def test_batch_fails_without_being_halved():
    shop = Shop()

    @shop.app.batch_task(name="parent", size=4, wait=1)
    def parent(items: list[int]) -> None:
        shop.calls.append(items)
        WAITS["handle"](shop)

    with memory_broker() as broker:
        broker.run(shop.app)
        handles = parent.submit_many([(n,) for n in range(4)])
        broker.advance(60)
        for handle in handles:
            assert_refused(handle.status())
    assert shop.calls == [[0, 1, 2, 3]]


def test_hook_reads_the_finished_task_but_cannot_wait_for_another():
    shop = Shop()
    watched = shop.app.task(name="watched")(lambda: 7)

    @shop.app.on_finished(watched, name="hook", queue="default")
    def hook(finished) -> None:
        shop.calls.append(shop.app.handle(finished.id).result())
        WAITS["handle"](shop)

    with memory_broker() as broker:
        broker.run(shop.app)
        watched.submit()
        broker.advance(60)
        (info,) = broker.client.list(type="hook").tasks
        assert_refused(broker.client.get(info.id))
    assert shop.calls == [7]


def test_middleware_cannot_wait():
    class Waiting(Middleware):
        def before(self, context):
            if context.type == "parent":
                WAITS["handle"](shop)

    shop = Shop(worker_middleware=[Waiting()])
    assert_refused(shop.run(shop.app.task(name="parent")(lambda: None)))


def test_celery_compatible_task_fails():
    celery = Celery("shop")
    child = celery.task(name="child")(lambda: 1)
    parent = celery.task(name="parent", autoretry_for=(Exception,))(lambda: child.apply_async(countdown=10).get())
    with memory_broker() as broker:
        broker.run(celery)
        result = parent.delay()
        broker.advance(60)
        assert_refused(result.tq.status())
