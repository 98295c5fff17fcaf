"""Named limits on tasks: their declaration, and how workers charge, correct and pause them."""

import pickle

import anyio
import numpy as np
import pytest
import trio

from tests.unit.app.starts import Starts
from tq import App, Fatal, Retry, Snooze, step
from tq.errors import ConfigError, Conflict, InvalidRequest
from tq.testing import inline, memory_broker

each_runtime = pytest.mark.parametrize("runtime", ["def", "trio", "asyncio"])


def declare(app, runtime, body, name="job", **options):
    def blocking(text: str = "", tenant: str = "") -> None:
        body(text)

    async def awaiting(text: str = "", tenant: str = "") -> None:
        body(text)

    if runtime == "def":
        return app.task(name=name, **options)(blocking)
    return app.task(name=name, runtime=runtime, **options)(awaiting)


def work(text: str, tenant: str = "") -> None: ...


async def count_tokens(text: str) -> int:
    return len(text)


@pytest.mark.parametrize(
    ("declaration", "words"),
    [
        (lambda app, _: app.limit("x"), ["exactly one", "`rate=`"]),
        (lambda app, _: app.limit("x", rate="1/s", quota="1/d"), ["exactly one"]),
        (lambda app, _: app.limit("x", rate="fast"), ["limit x", "rate", "100/s"]),
        (lambda app, _: app.limit("x", concurrency=0), ["limit x", "concurrency"]),
        (lambda app, _: app.limit("", rate="1/s"), ["name"]),
        (lambda app, _: app.limit("x", concurrency=1).cost(2), ["`cost()`", "`rate=`"]),
        (lambda app, _: app.limit("x", concurrency=1).used(2), ["`used()`", "`rate=`"]),
        (lambda _, rate: rate.cost(-1), ["cost", "-1"]),
        (lambda _, rate: rate.cost(float("nan")), ["cost"]),
        (lambda _, rate: rate.per("\ud800"), ["per", "UTF-8"]),
        (lambda _, rate: rate.per(7.5), ["per", "`str()`"]),
        (lambda app, rate: app.task(limits=rate)(work), ["work", "`limits=[requests]`"]),
        (lambda app, _: app.task(limits=["api"])(work), ["`app.limit()`"]),
        (lambda app, rate: app.task(limits=[rate, rate.cost(2)])(work), ["api more than once"]),
        (lambda app, rate: app.task(limits=[rate.per(lambda a, b, c: a)])(work), ["`per()`", "text, tenant"]),
        (lambda app, rate: app.task(limits=[rate.per(lambda tenent: tenent)])(work), ["`per()`", "text, tenant"]),
        (lambda app, rate: app.task(limits=[rate.cost(count_tokens)])(work), ["`cost()`", "`async def`"]),
        (lambda _, rate: step(limits=[rate.cost(lambda a, b, c: 1)])(work), ["step work", "`cost()`"]),
        (lambda app, _: step(limits=[app.limit(f"l{n}", rate="1/s") for n in range(5)])(work), ["at most 4"]),
        (lambda app, rate: app.task(limits=[rate.per("a")], rate_key="b", concurrency_key="c")(work), ["at most 2"]),
    ],
)
def test_invalid_declaration_is_rejected(declaration, words):
    app = App()
    with pytest.raises(InvalidRequest) as caught:
        declaration(app, app.limit("api", rate="1/s"))
    assert [word for word in words if word not in caught.value.message] == []


def test_name_has_one_value_per_app():
    app = App()
    assert app.limit("api", rate="1/s") == app.limit("api", rate="1/s")
    with pytest.raises(ConfigError, match="already declared"):
        app.limit("api", rate="2/s")


def test_snooze_takes_only_a_limit_and_can_be_pickled():
    rate = App().limit("api", rate="1/s")
    assert pickle.loads(pickle.dumps(Snooze(1, pause=rate))).pause == rate
    with pytest.raises(TypeError, match=r"app\.limit"):
        Snooze(1, pause="api")


def test_submission_has_the_costs_and_keys_of_its_call():
    app = App()
    tokens, slots, daily = app.limit("t", rate="9/s"), app.limit("s", concurrency=1), app.limit("d", quota="1/d")
    job = app.task(limits=[tokens.cost(lambda text: len(text) / 4), slots.per(lambda tenant: tenant or None)])(work)
    assert job.spec("hello", "ana").limits == (("t", None, 2), ("s", "ana", 1))
    assert job.spec(text="hello").limits == (("t", None, 2),)
    assert job.options(limits=[daily, tokens.cost(7)]).spec("hello").limits == (("t", None, 7), ("d", None, 1))
    tokens.used(5)  # This does nothing outside a worker.


@each_runtime
def test_rate_is_shared_across_queues_and_corrected_even_after_a_failure(runtime):
    app = App()
    tokens = app.limit("tokens", rate="3600/h burst 1")

    def body(text):
        starts.note()
        if text:
            tokens.used(int(text) - 1)
            tokens.used(1)
            raise Fatal("failed after the call")

    jobs = [declare(app, runtime, body, name, queue=name, limits=[tokens.cost(10)]) for name in "ab"]
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        for job, text in zip(jobs * 2, ["", "30", "3", ""], strict=True):
            job.submit(text)
            broker.run_until_done()
    assert starts.gaps == [10, 30, 3]


@each_runtime
def test_pause_stops_other_tasks_and_doubles_for_its_own(runtime):
    app, order = App(), []
    requests = app.limit("requests", rate="100/s")

    def body(text):
        order.append(text)
        starts.note()
        if text == "unlucky" and order.count(text) <= 3:
            raise Snooze(10, pause=requests)

    job = declare(app, runtime, body, limits=[requests], retry=Retry(max_attempts=1))
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app, concurrency=1)
        handle = job.submit("unlucky")
        broker.advance(15)
        job.submit("other")
        handle.result()
    assert list(zip(order[1:], starts.gaps, strict=True)) == [
        ("unlucky", 10),
        ("other", 10),
        ("unlucky", 10),
        ("unlucky", 40),
    ]


@pytest.mark.parametrize(("units", "charged"), [(np.int64(90), 90), (None, 10), ("90", 10), (-1, 10), (np.ones(2), 10)])
def test_reporting_usage_never_fails_a_paid_call(units, charged):
    app = App()
    tokens = app.limit("tokens", quota="1000/d")
    job = declare(app, "def", lambda _: tokens.used(units), limits=[tokens.cost(10)], retry=Retry(max_attempts=1))
    with memory_broker() as broker:
        broker.run(app)
        job.submit().result()
        assert app.client.limits()[0].used == charged


@pytest.mark.parametrize("units", [10, 300])
def test_pause_refunds_estimates_but_not_reported_use(units):
    app = App()
    requests, tokens = app.limit("requests", quota="10/d"), app.limit("tokens", quota="1000/d")

    def body(_text):
        tokens.used(units)
        raise Snooze(30, pause=requests)

    job = declare(app, "def", body, limits=[requests, tokens.cost(10)])
    with memory_broker() as broker:
        broker.run(app)
        job.submit()
        broker.advance(1)
        assert [limit.used for limit in app.client.limits()] == [0, units]


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_reported_use_applies_when_the_task_is_cancelled(runtime):
    app = App(runtime="trio")
    tokens = app.limit("tokens", quota="1000/d")

    @app.task(limits=[tokens], runtime=runtime)
    async def job() -> None:
        tokens.used(300)
        await anyio.sleep_forever()

    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(1)
        handle.cancel(wait=60)
        assert app.client.limits("tokens")[0].used == 300


@pytest.mark.parametrize("is_batch", [False, True])
def test_worker_with_another_signature_uses_no_quota(is_batch):
    old, new = App(), App()
    daily = old.limit("daily", quota="100/d")

    def takes_numbers(item: list[int]) -> None: ...

    def takes_text(item: str) -> None: ...

    (old.batch_task if is_batch else old.task)(name="job", limits=[daily])(takes_numbers)
    with memory_broker() as broker:
        broker.run(old)
        broker.use(new)
        handle = new.task(name="job", limits=[daily])(takes_text).submit("tea")
        broker.advance(10)
        assert (handle.status().state, old.client.limits("daily")[0].used) == ("scheduled", 0)


def test_reported_use_is_capped_instead_of_rejected():
    app = App()
    traffic = app.limit("traffic", quota="999999999/d")
    job = declare(app, "def", lambda _: [traffic.used(900_000_000) for _ in range(2)], limits=[traffic])
    with inline(app):
        job.submit()
        assert app.client.limits("traffic")[0].used == 999_999_999


def test_pause_of_a_keyed_limit_stops_only_that_key():
    app, done = App(), []
    requests = app.limit("requests", rate="100/s")

    @app.task(limits=[requests.per(lambda tenant: tenant)])
    def job(tenant: str, is_rejected: bool) -> None:
        if is_rejected:
            raise Snooze(600, pause=requests)
        done.append(tenant)

    with memory_broker() as broker:
        broker.run(app)
        job.submit("ana", True)
        broker.advance(1)
        job.submit_many([("ana", False), ("bob", False)])
        broker.advance(60)
        assert done == ["bob"]


@pytest.mark.parametrize("decorator", ["task", "durable_task"])
def test_worker_adds_the_limits_that_a_submission_lacks(decorator):
    app = App()
    tokens = app.limit("tokens", rate="3600/h burst 1")

    @app.task
    def write() -> str:
        return "x" * 20

    @getattr(app, decorator)(name="read", limits=[tokens.cost(len)], retry=Retry(max_attempts=1))
    def read(text: str) -> None:
        starts.note()

    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        spec = read.options(limits=None, idempotency_key="once").spec("x" * 20)
        assert not spec.limits
        first = app.client.submit_spec(spec)
        write.task().then(read).submit()
        read.submit("x" * 20)
        broker.run_until_done()
        assert starts.gaps == [20, 20]
        assert app.client.submit_spec(spec).id == first.id
        assert broker.errors == []


def test_inline_submission_returns_after_its_wait_for_a_limit():
    app, done = App(), []
    job = declare(app, "def", done.append, limits=[app.limit("daily", quota="1/d")])
    with inline(app) as broker:
        for text in "abc":
            job.submit(text)
        assert (done, broker.now.day) == (list("abc"), 3)


def test_worker_exits_if_its_declaration_changes_the_kind():
    old, new = App(), App()
    declare(old, "def", print, limits=[old.limit("api", rate="1/s")])
    declare(new, "def", print, limits=[new.limit("api", concurrency=1)])
    with memory_broker() as broker:
        broker.worker(old)
        broker.advance(1)
        with pytest.raises(Conflict, match="api"):  # noqa: PT012
            broker.worker(new)
            broker.advance(1)


@pytest.mark.parametrize("key", [None, "tenant"])
def test_explain_names_the_limit_whether_or_not_a_worker_is_free(key):
    app = App(runtime="trio")
    api = app.limit("llm.requests", rate="1/m burst 1")

    @app.task(runtime="trio", limits=[api if key is None else api.per(key)])
    async def ask() -> None:
        await trio.sleep(100)

    with memory_broker() as broker:
        broker.run(app, concurrency=1)
        _running, *pending = [ask.submit() for _ in range(3)]
        for is_open in (False, True):
            broker.advance(40)
            for explanation in [broker.client.explain(handle.id) for handle in pending]:
                assert "llm.requests" in str(explanation)
                assert ("limit" in explanation.facts) is not is_open
