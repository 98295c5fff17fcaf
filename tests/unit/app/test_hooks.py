"""Tests of completion hooks, from the decorator through the worker to the real broker code."""

import json
from dataclasses import dataclass

import pytest

from tests.simulation.combination.codecs import KeyServiceError, WithNonce
from tests.unit.cli.fake import FakeClient, run
from tq import App, Client, Fatal, Finished, HookInfo, InvalidState, Retry, Workflow, resource, sleep
from tq.errors import ConfigError
from tq.testing import inline, memory_broker


@dataclass
class Receipt:
    cents: int


class Shop:
    """An app with one watched task, which records the calls of its hook."""

    def __init__(self, **hook_options):
        self.app, self.calls, self.broken = App(), [], {"bad"}

        @self.app.task(name="checkout", queue="orders", retry=Retry(max_attempts=1))
        def checkout(order: str, cents: int = 5) -> Receipt:
            if order in self.broken:
                raise ValueError("declined")
            return Receipt(cents)

        @self.app.on_finished(checkout, queue="hooks", name="record", **hook_options)
        def record(task: Finished[Receipt], order: str, cents: int = -1) -> None:
            self.calls.append((task, order, cents))

        self.checkout = checkout

    @property
    def states(self):
        return [(order, task.state) for task, order, _cents in self.calls]


def test_inline_runs_the_hook_before_submit_returns():
    shop = Shop()
    with inline(shop.app):
        handle = shop.checkout.submit("o-1", 7)
        assert shop.calls == [(Finished(handle.id, "completed", result=Receipt(7)), "o-1", 7)]
        handle = shop.checkout.submit("bad")
        task, order, cents = shop.calls[1]
        assert (task.id, task.state, task.reason, task.result) == (handle.id, "dead", "attempts", None)
        assert (task.error.type, task.error.message, order, cents) == ("ValueError", "declined", "bad", 5)


def test_tasks_that_never_ran_get_their_hooks_while_no_worker_is_running():
    shop = Shop()
    with memory_broker() as broker:
        broker.run(shop.app).stop()
        shop.checkout.options(deadline=1).submit("late")
        shop.checkout.options(expires_in=1).submit("stale")
        shop.checkout.options(tags=["bulk"]).submit("unwanted")
        broker.client.cancel_where(tag="bulk")
        broker.advance(2)
        broker.run(shop.app)
        broker.run_until_done()
    assert sorted(shop.states) == [("late", "dead"), ("stale", "expired"), ("unwanted", "cancelled")]
    assert {task.error.type for task, *_ in shop.calls} == {"DeadlinePassed", "TaskExpired", "TaskCancelled"}


@pytest.mark.parametrize(
    ("states", "expected"), [(None, [("bad", "completed")] * 2), (["dead"], [])], ids=["all", "dead"]
)
@pytest.mark.roles(app="operator", reason="retries a task")
def test_late_hook_sees_the_state_after_a_manual_retry(states, expected):
    shop = Shop(states=states)
    with memory_broker() as broker:
        broker.client.pause("hooks")
        broker.run(shop.app)
        handle = shop.checkout.submit("bad")
        broker.run_until_idle()
        with pytest.raises(InvalidState):
            broker.client.purge(handle.id)
        shop.broken.clear()
        handle.retry()
        broker.run_until_idle()
        broker.client.resume("hooks")
        broker.run_until_done()
        assert {task.state for task in broker.client.list(queue="hooks").tasks} == {"completed"}
    assert shop.states == expected


def test_unavailable_argument_takes_the_hooks_default_or_makes_the_hook_dead():
    shop = Shop()
    with inline(shop.app) as broker:
        for arguments in ({"order": "o-1", "cents": "many"}, {"cents": 3}):
            payload = json.dumps(arguments).encode()
            broker.client.submit("checkout", payload, queue="orders", content_type="application/json")
        broker.run_until_done()
        [dead] = broker.client.list(queue="hooks", state="dead").tasks
        assert (dead.attempt, dead.attempts_max) == (1, 25)
        assert "'order'" in broker.client.get(dead.id).error[1]
    assert [(task.state, order, cents) for task, order, cents in shop.calls] == [("dead", "o-1", -1)]


def test_argument_from_a_previous_task_is_not_mistaken_for_the_tasks_default():
    shop = Shop()

    @shop.app.task
    def price() -> int:
        return 9

    with inline(shop.app):
        assert price.task().then(shop.checkout, order="o-1").submit().result() == Receipt(9)
    assert [cents for _task, _order, cents in shop.calls] == [-1]


def test_hook_receives_the_omitted_arguments_that_no_previous_task_can_have_supplied():
    app, calls = App(), []

    @app.task(retry=Retry(max_attempts=1))
    def fetch(page: int) -> int:
        return 1 // page

    @app.task
    def convert(number: int, *flags: str, language: str = "en") -> None: ...

    @app.on_finished(convert, queue="hooks")
    def record(task: Finished[None], flags: list[str], language: str) -> None:
        calls.append((task.state, flags, language))

    with inline(app) as broker:
        convert.submit(1)
        fetch.task(1).then(convert).submit()
        fetch.task(0).on_failure(convert, 1).submit()
        broker.run_until_done()
    assert calls == [("completed", [], "en")] * 3


@pytest.mark.slow
def test_payload_and_result_may_exceed_one_message_together():
    app, calls, data = App(), [], bytes(9 << 20)

    @app.task
    def echo(data: bytes) -> bytes:
        return data

    @app.on_finished(echo, queue="hooks")
    def record(task: Finished[bytes], data: bytes) -> None:
        calls.append((len(task.result), len(data)))

    with inline(app):
        status = echo.submit(data).status()
    assert [(len(status.result), len(status.payload))] == calls == [(len(data), len(data))]


def test_hook_encrypts_like_its_task_and_outlasts_an_outage_of_the_codec():
    class Cipher(WithNonce):
        encrypts, is_down = True, False

        def decode(self, data, content_type, hint):
            if self.is_down:
                raise KeyServiceError
            return super().decode(data, content_type, hint)

    app, codec = App(), Cipher(None)
    sent = app.value("sent", str)

    @app.task(codec=codec, delay=60)
    def charge(card: str) -> None: ...

    @app.on_finished(charge, queue="hooks")
    def notify(task: Finished[None], card: str) -> str:
        sent.set(card)
        return card

    with memory_broker() as broker:
        broker.run(app)
        handle = charge.submit("secret")
        codec.is_down = True
        handle.cancel()
        broker.run_until_idle()
        codec.is_down = False
        [hook] = broker.client.list(queue="hooks").tasks
        assert app.handle(hook.id).result() == sent.get(hook.id) == "secret"
        assert b"secret" not in broker.client.get(hook.id).result
        assert b"secret" not in broker.client.task_values(hook.id).values["sent"].data


@pytest.mark.parametrize("is_purged", [True, False], ids=["purged", "result-expired"])
def test_rerun_of_a_hook_is_dead_if_its_task_is_no_longer_retained(is_purged):
    shop = Shop()
    with inline(shop.app) as broker:
        handle = shop.checkout.options(result_ttl=1).submit("o-1")
        broker.advance(10)
        if is_purged:
            broker.client.purge(handle.id)
        [hook] = broker.client.list(queue="hooks").tasks
        rerun = broker.client.wait(broker.client.run_again(hook.id).id)
    assert (rerun.state, rerun.attempt, len(shop.calls)) == ("dead", 1, 1)


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
@pytest.mark.roles(worker="worker,viewer", reason="the hook lists limits")
def test_async_hook_with_a_resource_and_a_limit_runs_after_the_last_run_of_a_durable_task(runtime):
    app, calls = App(resources={"log": lambda: calls}), []
    callbacks = app.limit("callbacks", concurrency=1)

    @app.durable_task
    def count(n: int) -> int:
        sleep(60)
        if n < 2:
            count.continue_as_new(n + 1)
        return n

    @app.on_finished(count, queue="hooks", runtime=runtime, limits=[callbacks.per(lambda n: str(n))])
    async def record(task: Finished[int], n: int, log: list = resource("log")) -> None:
        log.append((task.result, n, (await app.acall(Client.limits, "callbacks", key="2"))[0].keys[0].running))

    with inline(app) as broker:
        count.submit(0)
        broker.run_until_done()
    assert calls == [(2, 2, 1)]


def test_each_item_of_a_batch_has_its_own_hook():
    app, calls = App(), []

    @app.batch_task(size=2)
    def invert(numbers: list[int]) -> list[float | Exception]:
        return [1 / number if number else Fatal("zero") for number in numbers]

    @app.on_finished(invert, queue="hooks")
    def record(task: Finished[float], item: int) -> None:
        calls.append((item, task.state, task.result))

    with inline(app):
        invert.submit_many([(0,), (4,)])
    assert sorted(calls) == [(0, "dead", None), (4, "completed", 0.25)]


def test_cancelled_hook_can_be_retried_and_run_again():
    shop = Shop()
    with memory_broker() as broker:
        client = broker.client
        client.pause("hooks")
        broker.run(shop.app)
        shop.checkout.submit("o-1")
        broker.run_until_idle()
        [hook] = client.list(queue="hooks").tasks
        client.cancel(hook.id)
        client.resume("hooks")
        client.retry(hook.id)
        broker.run_until_done()
        client.run_again(hook.id)
        broker.run_until_done()
    assert shop.states == [("o-1", "completed")] * 2


def test_hook_can_sleep_and_return_a_workflow():
    app = App()

    @app.task
    def double(n: int) -> int:
        return 2 * n

    @app.task
    def start() -> int:
        return 4

    @app.on_finished(start, queue="hooks")
    def follow_up(task: Finished[int]) -> Workflow[int]:
        sleep(3_600)
        return double.task(task.result)

    with inline(app) as broker:
        start.submit()
        broker.advance(3_600)
        broker.run_until_done()
        [hook] = broker.client.list(queue="hooks").tasks
        assert app.handle(hook.id).result() == 8


def test_command_lists_and_removes_hooks():
    with inline(Shop(states=["dead"]).app) as broker:
        client = broker.client
        assert client.hooks()[1] == HookInfo("checkout", "orders", "record", "hooks", ("dead",), 1)
        fake = FakeClient(hooks=client.hooks, remove_hooks=client.remove_hooks)
        assert [row["queue"] for row in json.loads(run(fake, "hooks", "-o", "json").stdout)] == ["hooks", "orders"]
        assert "orders" in run(fake, "hooks", "remove", "checkout").stdout
        assert client.hooks() == []
        assert client.remove_hooks("checkout") == []


def valid(task: Finished[None], order: str) -> None: ...
def misspelled(task: Finished[None], ordre: str) -> None: ...
def without_arguments(task: Finished[None]) -> None: ...
def without_task(order: str) -> None: ...


@pytest.mark.parametrize(
    ("function", "options", "named"),
    [
        (misspelled, {}, "'ordre'.*order"),
        (without_task, {}, "task: Finished"),
        (lambda: None, {}, "task: Finished"),
        (json.dumps, {}, __name__),
        (valid, {"states": ["failed"]}, "failed.*dead"),
        (valid, {"states": "dead"}, "list"),
        (valid, {"unique": "key"}, "unique="),
        (valid, {"order_key": "key"}, "order_key="),
        (valid, {"expires_in": 5}, "expires_in="),
        (valid, {"tags": lambda order: [order]}, "tags"),
        (valid, {"name": "checkout"}, "name="),
        (without_arguments, {"limits": [App().limit("calls", rate="1/s").per(lambda order: order)]}, "calls"),
        (valid, {"queue": ""}, "queue"),
        (valid, {"queue": None}, "queue"),
    ],
)
def test_invalid_hook_is_rejected_and_not_registered(function, options, named):
    app = App()
    task = app.task(without_task, name="checkout")
    with pytest.raises(ConfigError, match=named):
        app.on_finished(task, **{"queue": "hooks", **options})(function)
    assert (app.hook_declarations, app.handlers.types) == ([], ["checkout"])


def test_task_has_one_hook_and_a_hook_has_none():
    shop = Shop()
    with pytest.raises(ConfigError, match="record"):
        shop.app.on_finished(shop.checkout, queue="hooks")(valid)
    with pytest.raises(ConfigError, match="record"):
        shop.app.promise("record", int)
    for watched in (valid, Shop().checkout):
        with pytest.raises(ConfigError, match="not a task"):
            shop.app.on_finished(watched, queue="hooks")


# ---- Hook queues ----
# A completion hook also applies in queues that none of its workers has served.


def declare(released, *, has_hook=True, queue="orders", states=("dead", "cancelled")):
    app = App()
    checkout = app.task(name="checkout", queue=queue, deadline=60)(lambda: None)
    if has_hook:

        @app.on_finished(checkout, name="release", queue="hooks", states=states)
        def release(task: Finished[None]) -> None:
            released.append(task.id)

    return checkout


@pytest.mark.parametrize("queue", ["urgent", "default"])
@pytest.mark.parametrize("case", ["deadline", "cancellation", "workers are down"])
def test_a_task_in_an_unserved_queue_triggers_its_hook(queue, case):
    checkout = declare(released := [])
    with memory_broker() as broker:
        worker = broker.run(checkout.app)
        broker.run_until_idle()
        handle = checkout.options(queue=queue).submit()
        if case == "cancellation":
            broker.client.cancel(handle.id)
        if case == "workers are down":
            worker.stop()
            broker.advance(120)
            broker.run(checkout.app)
        broker.advance(120)
    assert released == [handle.id]


@pytest.mark.parametrize("case", ["other state", "hook was deleted", "hook was removed", "queue of another app"])
def test_a_task_in_an_unserved_queue_triggers_no_hook_that_does_not_apply(case):
    checkout = declare(released := [], states=["completed"] if case == "other state" else ["dead"])
    with memory_broker() as broker:
        if case == "queue of another app":
            other = broker.run(declare(released, has_hook=False, queue="urgent").app)
            broker.run_until_idle()
            other.stop()
        worker = broker.run(checkout.app)
        broker.run_until_idle()
        if case == "hook was deleted":
            worker.stop()
            broker.run(declare(released, has_hook=False).app)
        if case == "hook was removed":
            broker.client.remove_hooks("checkout")
        broker.run_until_idle()
        handle = checkout.options(queue="urgent").submit()
        broker.advance(120)
        assert (handle.status().state, broker.client.list(type="release").tasks) == ("dead", [])
