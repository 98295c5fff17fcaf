"""Stored values, from ``Value.set`` in a simulated worker to the readers."""

import asyncio
from dataclasses import dataclass

import pytest
import trio

import tq
from tq import App, InvalidRequest, InvalidState, PayloadTooLarge, Retry, TaskFailed, WaitTimeout, limits, step
from tq.statemachine.attempts import values
from tq.testing import cluster, inline, memory_broker


@dataclass
class Position:
    done: int
    note: str = ""


class Shop:
    def __init__(self, broker, published):
        self.app = App(runtime="trio")
        self.stage = self.app.value("stage", str)
        self.go = self.app.signal("go")
        self.broker, self.published = broker, published

    def start(self, task, *args):
        self.worker = self.broker.run(self.app)
        return task.submit(*args)

    def deploy(self):
        self.broker.advance(60)
        self.worker.stop()
        self.worker = self.broker.run(self.app)


@pytest.fixture
def published(monkeypatch):
    """Every string that the state machine has stored as a value, in order."""
    stored, write = [], values.write

    def record(ctx, task, value):
        status = write(ctx, task, value)
        if status == 0:
            stored.append(value.data.decode("latin-1").strip('"'))
        return status

    monkeypatch.setattr(values, "write", record)
    return stored


@pytest.fixture
def shop(published):
    with memory_broker(check=False) as broker:
        yield Shop(broker, published)


def test_plain_task_merges_its_writes_and_stores_the_last_before_its_outcome(shop):
    position = shop.app.value("position", Position)

    @shop.app.task(name="count")
    def count() -> None:
        for done in range(100):
            position.set(Position(done))

    handle = shop.start(count)
    handle.result()
    assert position.get(handle) == position.get(handle.id) == Position(99)
    assert len(shop.published) == 1
    assert not shop.broker.client.steps(handle.id).steps


def test_watch_follows_a_suspended_task_and_replays_publish_nothing(shop):
    @shop.app.durable_task(name="order")
    def order() -> None:
        for name in ("paying", "waiting", "paying"):
            shop.stage.set(name)
            tq.sleep(7 * 86_400)
        shop.stage.set("done")

    assert list(shop.stage.watch(shop.start(order))) == shop.published == ["paying", "waiting", "paying", "done"]


def test_async_task_and_async_readers(shop):
    @shop.app.durable_task(name="order")
    async def order() -> None:
        async def branch(name: str, seconds: float) -> None:
            await tq.sleep(seconds)
            shop.stage.set(name)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(branch, "late", 200)
            nursery.start_soon(branch, "early", 100)
        await tq.sleep(100)

    async def read():
        handle = shop.start(order)
        return await shop.stage.aget(handle, None), [name async for name in shop.stage.watch(handle)]

    assert asyncio.run(read()) == ("early", ["early", "late"])
    assert shop.published == ["early", "late"]


def test_unset_value(shop):
    @shop.app.task(name="idle")
    def idle() -> None: ...

    shop.broker.use(shop.app)
    handle = idle.submit()
    for timeout in (0, 100):
        with pytest.raises(WaitTimeout):
            shop.stage.get(handle, timeout)
    with pytest.raises(WaitTimeout):  # The simulation has no worker, so the wait would never end.
        list(shop.stage.watch(handle))
    with pytest.raises(InvalidRequest, match="timeout"):
        shop.stage.get(handle, "1s")
    handle.cancel()
    with pytest.raises(InvalidState):
        shop.stage.get(handle, None)
    assert list(shop.stage.watch(handle)) == []


@pytest.mark.parametrize("value", [5, None, b"x"])
def test_set_validates_outside_a_worker(value):
    stage = App().value("stage", str)
    stage.set("x" * (limits.VALUE_BYTES_MAX - 2))
    with pytest.raises(InvalidRequest, match="stage"):
        stage.set(value)
    with pytest.raises(PayloadTooLarge, match="stage"):
        stage.set("x" * (limits.VALUE_BYTES_MAX - 1))


def test_reading_with_another_type_names_the_value(shop):
    @shop.app.task(name="order")
    def order() -> None:
        shop.stage.set("paying")

    with pytest.raises(InvalidRequest, match="'stage'"):
        shop.app.value("stage", int).get(shop.start(order), None)


@pytest.mark.parametrize("where", ["plain", "step", "durable"])
@pytest.mark.parametrize("first_run_count", [0, limits.TASK_VALUES_MAX])
def test_seventeenth_value_fails_the_task(shop, where, first_run_count):
    def set_values(start: int, stop: int) -> None:
        for number in range(start, stop):
            shop.app.value(f"v{number}", int).set(number)

    @(shop.app.task if where == "plain" else shop.app.durable_task)(name="many", retry=Retry(max_attempts=1))
    def many(start: int, stop: int) -> None:
        (step(name="set")(set_values) if where == "step" else set_values)(start, stop)
        if stop <= limits.TASK_VALUES_MAX:
            many.continue_as_new(stop, limits.TASK_VALUES_MAX + 1)

    handle = shop.start(many, 0, first_run_count)
    with pytest.raises(TaskFailed, match="16 values"):
        handle.result()
    assert len(shop.broker.client.task_values(handle.id).values) == limits.TASK_VALUES_MAX


@pytest.mark.parametrize("fails_in_step", [True, False])
def test_set_while_failing_lets_the_retry_run_and_has_the_last_word(shop, fails_in_step):
    tries = []

    def fail_twice() -> None:
        tries.append(1)
        if len(tries) < 3:
            raise ConnectionError

    @step(name="charge")
    def charge() -> None:
        shop.stage.set("charging")
        fail_twice()

    @shop.app.durable_task(name="order", retry=Retry(max_attempts=3))
    def order() -> None:
        shop.stage.set("started")
        try:
            charge() if fails_in_step else fail_twice()
            shop.stage.set("shipping")
            tq.sleep(100)
        finally:
            shop.stage.set("idle")

    shop.start(order).result()
    tried = ["charging", "idle", "charging", "idle", "charging"] if fails_in_step else ["idle"]
    assert shop.published == ["started", *tried, "shipping", "idle"]


@pytest.mark.parametrize(
    ("new_names", "later"),
    [(["a", "b"], []), (["new", "a", "b"], []), (["b"], []), (["a", "b", "new"], ["new"]), (["b", "a"], ["a"])],
)
def test_deploy_may_add_remove_and_move_sets(shop, new_names, later):
    names = ["a", "b"]

    @shop.app.durable_task(name="order")
    def order() -> None:
        for name in names:
            shop.stage.set(name)
        shop.go.receive()
        tq.sleep(100)

    handle = shop.start(order)
    shop.deploy()
    names[:] = new_names
    shop.go.send(handle, None)
    handle.result()
    assert shop.published == ["a", "b", *later]


@pytest.mark.slow
@pytest.mark.parametrize("action", ["skip", "use-recorded", "run-new"])
def test_paused_task_publishes_nothing_until_it_is_resolved(shop, action):
    steps = ["old"]

    @shop.app.durable_task(name="order")
    def order() -> None:
        shop.stage.set("started")
        for name in steps:
            step(name=name)(lambda: 1)()
            shop.stage.set(name)
        shop.go.receive()

    handle = shop.start(order)
    shop.deploy()
    steps[:] = ["new"]
    shop.go.send(handle, None)
    shop.broker.advance(30)
    assert shop.broker.client.get(handle.id).divergence is not None
    assert shop.stage.get(handle) == "old"
    shop.broker.client.resolve(handle.id, action)
    shop.broker.advance(30)
    while (info := shop.broker.client.get(handle.id)).divergence is not None:
        shop.broker.client.resolve(handle.id, "run-new" if info.divergence.recorded != "old" else "skip")
        shop.broker.advance(30)
    handle.result()
    assert shop.published == ["started", "old", "new"]


def test_values_survive_continue_as_new_but_not_a_rerun_or_the_purge(shop):
    round_ = shop.app.value("round", int)

    @shop.app.durable_task(name="poll")
    def poll(number: int) -> None:
        if number == 0:
            shop.stage.set("first")
        round_.set(number)
        if number < 2:
            poll.continue_as_new(number + 1)

    handle, client = shop.start(poll, 0), shop.broker.client
    handle.result()
    assert (shop.stage.get(handle), round_.get(handle)) == ("first", 2)
    shop.worker.stop()
    assert client.task_values(client.run_again(handle.id).id).values == {}
    client.purge(handle.id)
    with pytest.raises(tq.NotFound):
        shop.stage.get(handle)


def test_durable_task_reads_only_inside_steps(shop):
    @shop.app.durable_task(name="reader", retry=Retry(max_attempts=1))
    def reader(is_in_step: bool) -> str:
        shop.stage.set("mine")
        read = lambda: shop.stage.get(tq.current().id)  # noqa: E731
        return step(name="read")(read)() if is_in_step else read()

    assert shop.start(reader, True).result() == "mine"
    with pytest.raises(TaskFailed) as failure:
        reader.submit(False).result()
    assert failure.value.remote.type.endswith("InvalidState")


def test_values_use_the_task_codec_and_replay_although_it_is_randomized(shop):
    from tests.simulation.combination.codecs import WithNonce

    codec = WithNonce(None)
    codec.encrypts = True

    @shop.app.durable_task(name="secret", codec=codec)
    def secret() -> None:
        shop.stage.set("paying")
        tq.sleep(100)
        tq.sleep(100)

    handle = shop.start(secret)
    handle.result()
    assert shop.stage.get(handle) == "paying"
    (stored,) = shop.published
    assert "paying" not in stored


def test_value_of_another_app_is_rejected_only_if_that_app_could_not_read_it(shop):
    from tests.simulation.combination.codecs import Reversed

    readable, unreadable = tq.App().value("note", str), tq.App(codec=Reversed(None)).value("note", str)

    @shop.app.task(name="annotate")
    def annotate() -> None:
        readable.set("first")
        with pytest.raises(tq.InvalidRequest, match=r"'note'.*annotate.*JsonCodec.*Reversed"):
            unreadable.set("second")

    handle = shop.start(annotate)
    handle.result()
    assert shop.app.value("note", str).get(handle) == "first"


def test_watch_follows_the_replacement_of_a_debounced_task(shop):
    @shop.app.task(name="index", unique=tq.Debounce("key", 10))
    def index(name: str) -> None:
        shop.stage.set(name)

    first = shop.start(index, "first")
    index.submit("second")
    assert list(shop.stage.watch(first)) == ["second"]


def test_running_task_publishes_within_300_ms(shop):
    @shop.app.task(name="order")
    async def order() -> None:
        for name in ("first", "second"):
            shop.stage.set(name)
            await trio.sleep(0.1)
        await trio.sleep(10)

    handle = shop.start(order)
    assert shop.stage.get(handle, None) == "first"
    shop.broker.advance(0.4)
    assert (shop.stage.get(handle), handle.status().state) == ("second", "running")


def test_inline():
    app = App(runtime="trio")
    stage = app.value("stage", str | None)

    @app.task(name="work")
    async def work() -> None:
        stage.set("busy")
        stage.set(None)

    with inline(app):
        assert list(stage.watch(work.submit())) == [None]


@pytest.mark.slow
def test_watch_continues_through_killed_leaders_and_workers():
    app = App()
    count, go = app.value("count", int), app.signal("go")

    @app.durable_task(name="counter")
    def counter() -> None:
        for number in range(3):
            count.set(number)
            go.receive()

    with cluster(lease=3) as brokers:
        worker, seen = brokers.run(app), []
        handle = counter.submit()
        for number in count.watch(handle):
            seen.append(number)
            worker.kill()
            leader = brokers.kill(brokers.elect())
            worker = brokers.run(app)
            go.send(handle, None)
            brokers.restart(leader)
        assert seen == [0, 1, 2]
