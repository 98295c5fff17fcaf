"""An erasure lets a ``finally`` block or an exit finish, or else keeps its task."""

import asyncio
from contextlib import ExitStack, contextmanager

import pytest
import trio

from tq import App, Debounce, Fatal, InvalidState, Retry, WaitTimeout, current, limits, sleep, step
from tq.testing import memory_broker

DAY = 86_400


class Shop:
    def __init__(self, runtime="asyncio"):
        self.app = app = App(runtime=runtime, task_defaults={"retry": Retry(max_attempts=1)})
        self.log, self.is_down = [], False
        self.note, self.refund = step(name="note")(lambda text: self.log.append(text)), step(name="refund")(self._pay)
        self.child = app.task(name="child", delay=60)(lambda: None)
        self.approval, self.go = app.promise("approval", bool), app.signal("go")

        @step(name="arefund")
        async def arefund() -> None:
            self._pay()

        self.arefund = arefund

    def _pay(self) -> None:
        if self.is_down:
            raise Fatal("down")
        self.log.append("refund")

    def start(self, broker, function, *, kind="durable_task", seconds=30, **options):
        task = getattr(self.app, kind)(name="order", owner="acme", **options)(function)
        broker.run(self.app)
        handle = task.submit()
        broker.advance(seconds)
        return handle


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def causes(broker, error=InvalidState, **options):
    with pytest.raises(error) as caught:
        broker.client.erase("acme", **options)
    return {row["type"]: row["cause"] for row in caught.value.detail["remaining"]}


def in_finally(body, cleanup):
    try:
        body()
    finally:
        cleanup()


def in_generator(body, cleanup):
    @contextmanager
    def held():
        yield
        cleanup()

    with held():
        body()


def in_stack(body, cleanup):
    with ExitStack() as stack:
        stack.callback(cleanup)
        body()


def fail():
    raise Fatal("declined")


@pytest.mark.parametrize(
    ("block", "body", "wait", "seconds"),
    [
        (in_finally, "step", "sleep", 0.001),
        (in_finally, "step", "sleep", 30),
        (in_finally, "nothing", "sleep", 30),
        (in_finally, "error", "sleep", 30),
        (in_finally, "nothing", "child", 0.001),
        (in_finally, "step", "child", 30),
        (in_generator, "nothing", "sleep", 30),
        (in_stack, "step", "child", 30),
    ],
)
def test_running_block_finishes_and_later_work_does_not_start(broker, block, body, wait, seconds):
    shop = Shop()

    def cleanup():
        sleep(60) if wait == "sleep" else shop.child.task().result()
        shop.refund()

    def order() -> None:
        block({"step": lambda: shop.note("body"), "nothing": list, "error": fail}[body], cleanup)
        shop.note("after")

    shop.start(broker, order, seconds=seconds)
    broker.client.erase("acme")
    assert shop.log == ["body"] * (body == "step") + ["refund"]


@pytest.mark.parametrize("kind", ["promise", "signal"])
def test_block_that_waits_for_a_person_is_listed_until_it_finishes(broker, kind):
    shop = Shop()

    def order() -> None:
        try:
            pass
        finally:
            shop.go.receive() if kind == "signal" else shop.approval.task("Refund?").result()
            shop.refund()

    handle = shop.start(broker, order)
    assert causes(broker, WaitTimeout, timeout=20)["order"] == "unfinished"
    if kind == "signal":
        shop.go.send(handle, None)
    else:
        broker.client.complete(
            broker.client.list(type="approval").tasks[0].id, b"true", content_type="application/json"
        )
    broker.client.erase("acme")
    assert shop.log == ["refund"]


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_coroutines_block_finishes_beside_a_cancelled_branch(broker, runtime):
    shop = Shop(runtime)

    async def work():
        await sleep(DAY)
        await shop.arefund()

    async def clean():
        try:
            pass
        finally:
            await sleep(60)
            await shop.arefund()

    async def order() -> None:
        if runtime == "asyncio":
            await asyncio.gather(work(), clean())
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            nursery.start_soon(clean)

    shop.start(broker, order)
    broker.client.erase("acme")
    assert shop.log == ["refund"]


def test_block_that_is_interrupted_in_another_coroutine_is_listed(broker):
    shop = Shop()

    async def clean():
        await sleep(60)
        await shop.arefund()

    async def order() -> None:
        try:
            pass
        finally:
            await asyncio.gather(clean())

    handle = shop.start(broker, order)
    assert (causes(broker), handle.explain().facts["cleanup"]) == ({"order": "failed_cleanup"}, "failed")


@pytest.mark.parametrize(
    ("block", "body", "kind"),
    [
        (in_finally, list, "durable_task"),
        (in_finally, fail, "durable_task"),
        (in_generator, list, "durable_task"),
        (in_stack, list, "durable_task"),
        (in_finally, list, "task"),
    ],
)
def test_task_that_has_died_in_its_cleanup_stays_until_a_retry(broker, block, body, kind):
    shop = Shop()
    shop.is_down = True
    handle = shop.start(broker, lambda: block(body, shop.refund), kind=kind)
    assert (handle.status().state, causes(broker)) == ("dead", {"order": "failed_cleanup"})
    shop.is_down = False
    broker.client.retry(handle.id)
    broker.advance(1)
    assert (broker.client.erase("acme").purged, shop.log) == (1, ["refund"])


def test_failed_step_that_a_block_has_gathered_stays(broker):
    shop = Shop()
    shop.is_down = True

    async def order() -> None:
        try:
            pass
        finally:
            await asyncio.gather(shop.arefund())

    shop.start(broker, order)
    assert causes(broker) == {"order": "failed_cleanup"}


@pytest.mark.parametrize("seconds", [0.001, 30], ids=["running", "suspended"])
@pytest.mark.parametrize("is_open", [True, False])
def test_task_that_does_not_unwind_is_listed_if_a_block_is_open(broker, is_open, seconds):
    shop = Shop()

    def order() -> None:
        in_finally(lambda: sleep(DAY if is_open else 0), shop.refund)
        sleep(DAY)

    shop.start(broker, order, seconds=seconds, wait_for_cleanup=False)
    if is_open:
        assert (causes(broker), shop.log) == ({"order": "failed_cleanup"}, [])
    else:
        assert (broker.client.erase("acme").purged, shop.log) == (1, ["refund"])


@pytest.mark.parametrize("block", [in_finally, in_generator, in_stack])
def test_task_that_has_died_in_its_body_is_purged(broker, block):
    shop = Shop()
    shop.is_down = True
    shop.start(broker, lambda: block(shop.refund, lambda: shop.note("exit")))
    assert broker.client.erase("acme").purged == 1


def test_task_that_has_died_in_a_task_group_is_purged(broker):
    shop = Shop()
    shop.is_down = True

    async def order() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(shop.arefund())

    shop.start(broker, order)
    assert broker.client.erase("acme").purged == 1


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
@pytest.mark.parametrize(
    ("kind", "options", "is_listed"),
    [("durable_task", {}, False), ("durable_task", {"wait_for_cleanup": False}, True), ("task", {}, True)],
)
def test_block_is_not_lost_if_the_task_is_cancelled_before_its_first_step(broker, runtime, kind, options, is_listed):
    shop = Shop(runtime)

    async def order() -> None:
        try:
            await (asyncio if runtime == "asyncio" else trio).Event().wait()
        finally:
            await shop.arefund()

    shop.start(broker, order, kind=kind, **options)
    if is_listed:
        assert (causes(broker), shop.log) == ({"order": "failed_cleanup"}, [])
    else:
        assert (broker.client.erase("acme").purged, shop.log) == (1, ["refund"])


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_block_of_a_task_without_tags_runs_if_it_is_cancelled_before_its_first_step(broker, runtime):
    shop = Shop(runtime)

    @shop.app.durable_task(name="order")
    async def order() -> None:
        try:
            await (asyncio if runtime == "asyncio" else trio).Event().wait()
        finally:
            await shop.arefund()

    broker.run(shop.app)
    handle = order.submit()
    broker.advance(1)
    assert (handle.cancel(wait=600), shop.log) == ("cancelled", ["refund"])


@pytest.mark.parametrize("runtime", ["def", "asyncio", "trio"])
@pytest.mark.parametrize("limit", ["deadline", "timeout"])
def test_block_runs_if_a_time_limit_ends_the_task_before_its_first_step(broker, runtime, limit):
    shop = Shop("asyncio" if runtime == "def" else runtime)

    def blocking_order() -> None:
        try:
            current().wait_cancelled(3600)
        finally:
            shop.refund()

    async def order() -> None:
        try:
            await (asyncio if runtime == "asyncio" else trio).Event().wait()
        finally:
            await shop.arefund()

    task = shop.app.durable_task(name="order", **{limit: 10})(blocking_order if runtime == "def" else order)
    broker.run(shop.app)
    handle = task.submit()
    broker.advance(600)
    assert (handle.status().state, shop.log) == ("dead", ["refund"])


@pytest.mark.parametrize("unique", ["key", Debounce("key", 1)])
def test_deadline_does_not_keep_a_newer_submission_from_replacing_failed_arguments(broker, unique):
    app, amounts = App(), []

    @app.durable_task(name="order", unique=unique, deadline=DAY)
    def order(amount: int) -> None:
        amounts.append(amount)
        if amount < 0:
            raise ValueError(amount)

    broker.run(app)
    order.submit(-1)
    broker.advance(2)
    order.submit(1)
    broker.advance(60)
    assert amounts == [-1, 1]


@pytest.mark.parametrize("deadline", [None, DAY])
def test_block_runs_if_the_task_is_cancelled_after_a_failure_before_its_first_step(broker, deadline):
    shop = Shop()

    def order() -> None:
        try:
            raise ConnectionError
        finally:
            shop.refund()

    handle = shop.start(broker, order, seconds=1, deadline=deadline, retry=Retry(max_attempts=9))
    assert (handle.cancel(wait=600), shop.log) == ("cancelled", ["refund"])


def test_block_runs_if_the_task_reaches_its_crash_limit_before_its_first_step(broker):
    shop = Shop()

    @shop.app.durable_task(name="order")
    async def order() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await shop.arefund()

    broker.use(shop.app)
    handle = order.submit()
    for _ in range(limits.CRASHES_MAX_DEFAULT):
        worker = broker.worker(shop.app)
        broker.advance(1)
        worker.kill()
        broker.advance(120)
    broker.run(shop.app)
    broker.advance(120)
    assert (handle.status().reason, shop.log) == ("poison", ["refund"])


@pytest.mark.parametrize("cause", ["crash", "timeout"])
def test_block_runs_if_the_task_is_cancelled_after_its_first_step_was_cut_off(broker, cause):
    shop = Shop()

    @step(name="hold")
    async def hold() -> None:
        shop.log.append("hold")
        await asyncio.Event().wait()

    @shop.app.durable_task(name="order", timeout=10, retry=Retry(backoff_base=DAY, cap=DAY))
    async def order() -> None:
        try:
            await hold()
        finally:
            await shop.arefund()

    broker.use(shop.app)
    worker, handle = broker.worker(shop.app), order.submit()
    broker.advance(1 if cause == "crash" else 20)
    worker.kill()
    broker.advance(120)
    handle.cancel()
    broker.run(shop.app)
    broker.advance(120)
    assert (handle.status().ended, shop.log) == (True, ["hold", "refund"])


@pytest.mark.parametrize("unique", ["key", Debounce("key", 1)])
def test_timeout_does_not_keep_a_newer_submission_from_replacing_the_arguments(broker, unique):
    app, amounts = App(runtime="asyncio"), []

    @app.durable_task(name="order", unique=unique, timeout=1, retry=Retry(backoff_base=60))
    async def order(amount: int) -> None:
        amounts.append(amount)
        if amount < 0:
            await asyncio.Event().wait()

    broker.run(app)
    order.submit(-1)
    broker.advance(5)
    order.submit(1)
    broker.advance(600)
    assert amounts == [-1, 1]


@pytest.mark.parametrize("limit", ["deadline", "timeout"])
def test_time_limit_ends_a_scheduled_run_before_the_next_one(broker, limit):
    shop = Shop()

    @shop.app.cron("* * * * *")
    @shop.app.durable_task(name="poll", **{limit: 50})
    async def poll() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await shop.arefund()

    broker.run(shop.app)
    broker.advance(60 * 4 - 1)
    assert shop.log == ["refund"] * 3


@pytest.mark.parametrize("is_down", [False, True])
def test_dead_task_with_a_failed_block_counts_as_a_failed_cleanup(broker, is_down):
    shop = Shop()
    shop.is_down = is_down
    shop.start(broker, lambda: in_finally(lambda: sleep(DAY), shop.refund), deadline=10)
    assert [(group.dead, group.compensations) for group in broker.client.failures()] == [(1, is_down)]
