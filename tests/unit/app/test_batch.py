"""Batch tasks, from the decorator through the real worker core to the broker, in virtual time."""

import pickle
from dataclasses import dataclass

import numpy as np
import pydantic
import pytest
import trio

from tq import App, Fatal, Finished, JsonCodec, Middleware, Retry, Snooze, current, group, resource, step
from tq.errors import ConfigError, InvalidRequest, TaskFailed
from tq.testing import cluster, inline, memory_broker

TWICE = Retry(max_attempts=2)


@dataclass
class Point:
    x: int


@pytest.fixture
def app():
    return App(runtime="trio")


@pytest.fixture
def broker(app):
    with memory_broker() as broker:
        broker.use(app)
        yield broker


@pytest.fixture
def calls():
    return []


def declare_double(app, calls, **options):
    @app.batch_task(**{"name": "double", "size": 4, "wait": 10, **options})
    def double(numbers: list[int]) -> list[int | Exception]:
        calls.append(numbers)
        return [2 * number for number in numbers]

    return double


def submit(task, items):
    return task.submit_many([(item,) for item in items])


def states(handles):
    return [handle.status().state for handle in handles]


def test_a_full_batch_starts_immediately_and_the_rest_waits(app, broker, calls):
    double = declare_double(app, calls)
    broker.run(app)
    handles = [double.submit(number) for number in range(6)]
    broker.advance(9)
    assert calls == [[0, 1, 2, 3]]
    explanation = app.client.explain(handles[4].id)
    assert "2 of 4 items" in str(explanation)
    broker.advance(1.1)
    assert calls == [[0, 1, 2, 3], [4, 5]]
    assert [handle.result() for handle in handles] == [0, 2, 4, 6, 8, 10]


def test_a_wait_without_a_timeout_outlasts_a_long_batch_wait(app, broker, calls):
    double = declare_double(app, calls, wait=300)
    broker.run(app)
    assert double.submit(1).result() == 2


def test_running_until_idle_leaves_an_unready_batch(app, broker, calls):
    double = declare_double(app, calls)
    broker.run(app)
    double.submit(1)
    broker.run_until_idle()
    assert calls == []
    broker.run_until_done()
    assert calls == [[1]]


def test_inline_runs_each_submission_as_a_batch(app, calls):
    double = declare_double(app, calls, limits=[app.limit("requests", rate="1/s")])
    with inline(app):
        double.submit(1)
        submit(double, [2, 3])
    assert calls == [[1], [2, 3]]


@pytest.mark.slow
def test_four_workers_take_full_batches_from_a_backlog(app, broker, calls):
    double = declare_double(app, calls, size=64)
    submit(double, range(64 * 9))
    for _ in range(4):
        broker.run(app, concurrency=2)
    broker.run_until_done()
    assert [len(call) for call in calls] == [64] * 9


def test_priorities_hold_within_a_batch_and_against_other_tasks(app, broker, calls):
    double = declare_double(app, calls, size=2)
    plain = app.task(name="plain")(lambda name: calls.append(name))
    plain.options(priority=10).submit("low")
    double.options(priority=100).submit(1)
    plain.options(priority=200).submit("high")
    double.options(priority=150).submit(2)
    broker.run(app, concurrency=1)
    broker.run_until_done()
    assert calls == ["high", [2, 1], "low"]


def test_fair_keys_share_a_batch(app, broker, calls):
    double = declare_double(app, calls, fair_key=lambda number: str(number // 10))
    submit(double, [0, 1, 2, 3, 4, 5, 10, 11])
    broker.run(app, concurrency=1)
    broker.run_until_done()
    assert sorted(calls[0]) == [0, 1, 10, 11]


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_an_async_function_gets_typed_items_ids_and_resources(app, broker, calls, runtime):
    app.resource("offset")(lambda: 100)

    @app.batch_task(size=2, runtime=runtime)
    async def shift(points: list[Point], offset: int = resource("offset")) -> list[Point]:
        calls.append(current().item_ids)
        return [Point(point.x + offset) for point in points]

    broker.run(app)
    handles = submit(shift, [Point(1), Point(2)])
    assert [handle.result() for handle in handles] == [Point(101), Point(102)]
    assert calls == [[handle.id for handle in handles]]


def test_a_returned_exception_concerns_only_its_item(app, broker, calls):
    @app.batch_task(size=5, retry=TWICE, give_up_on=KeyError)
    def check(names: list[str]) -> list[str | Exception]:
        calls.append(names)
        errors = {"retry": ValueError("again"), "fatal": Fatal("never"), "listed": KeyError("x"), "type": object()}
        return [errors.get(name, name) for name in names]

    broker.run(app)
    handles = submit(check, ["good", "retry", "fatal", "listed", "type"])
    broker.run_until_done()
    assert states(handles) == ["completed", "dead", "dead", "dead", "dead"]
    assert calls[1:] == [["retry"]]


class Response(pydantic.BaseModel):
    """An SDK's response, which is iterable but is not a list of results."""

    data: list[int] = []


@pytest.mark.parametrize(
    ("returned", "state"), [(4, "dead"), ("done", "dead"), ({}, "dead"), (Response(), "dead"), (np.eye(4), "completed")]
)
def test_the_return_type_never_repeats_the_call(app, broker, calls, returned, state):
    @app.batch_task(size=4, retry=TWICE)
    def embed(numbers: list[int]) -> list[list[float]]:
        calls.append(numbers)
        return returned

    handles = submit(embed, range(4))
    broker.run(app)
    broker.run_until_done()
    assert (states(handles), calls) == ([state] * 4, [[0, 1, 2, 3]])


def test_an_invalid_payload_is_not_passed_to_the_function(app, broker, calls):
    @app.batch_task(name="record", size=3)
    def record(numbers: list[int]) -> None:
        calls.append((numbers, current().item_ids))

    first = record.submit(1)
    bad = app.handle(app.client.submit("record", b"{", content_type="application/json").id)
    last = record.submit(2)
    broker.run(app)
    broker.run_until_done()
    assert calls == [([1, 2], [first.id, last.id])]
    assert states([first, bad, last]) == ["completed", "dead", "completed"]


@pytest.mark.parametrize("fault", ["fatal", "error", "length", "timeout"])
def test_an_item_that_breaks_its_batch_dies_alone(app, broker, calls, fault):
    @app.batch_task(size=8, retry=TWICE, timeout=5)
    def check(numbers: list[int]) -> list[int]:
        calls.append(numbers)
        if 5 in numbers:
            if fault == "timeout":
                current().wait_cancelled(60)
            if fault == "length":
                return []
            raise Fatal("bad") if fault == "fatal" else ValueError("bad")
        return numbers

    broker.run(app)
    handles = submit(check, range(8))
    broker.run_until_done()
    assert states(handles) == ["completed"] * 5 + ["dead"] + ["completed"] * 2
    assert [len(call) for call in calls if 5 in call][-4:] == [8, 4, 2, 1]


def test_an_outage_costs_each_item_one_attempt_and_halves_nothing(app, broker, calls):
    @app.batch_task(size=4, wait=5)
    def flaky(numbers: list[int]) -> None:
        calls.append(len(numbers))
        if len(calls) == 1:
            raise ConnectionError

    broker.run(app)
    handles = submit(flaky, range(4))
    broker.run_until_done()
    assert calls == [4, 4]
    assert [handle.status().attempt for handle in handles] == [2] * 4


@pytest.mark.slow
def test_an_item_that_kills_its_workers_dies_alone(app, broker):
    workers = []

    @app.batch_task(size=4)
    def crash(numbers: list[int]) -> None:
        if 2 in numbers:
            workers[-1].kill()

    handles = submit(crash, range(4))
    while "pending" in states(handles):
        workers.append(broker.run(app, concurrency=1))
        broker.advance(40)
    assert states(handles) == ["completed", "completed", "dead", "completed"]
    assert [handle.status().crashes for handle in handles if handle is not handles[2]] == [0, 0, 0]


@pytest.mark.parametrize(("cancelled", "expected"), [(1, ["cancelled", "completed"]), (2, ["cancelled", "cancelled"])])
def test_only_cancelling_every_item_interrupts_the_function(app, broker, calls, cancelled, expected):
    @app.batch_task(size=2)
    async def slow(numbers: list[int]) -> None:
        await trio.sleep(100)
        calls.append(numbers)

    broker.run(app)
    handles = submit(slow, [1, 2])
    broker.advance(1)
    for handle in handles[:cancelled]:
        handle.cancel()
    broker.advance(200)
    assert states(handles) == expected
    assert len(calls) == 2 - cancelled


def test_one_deadline_does_not_interrupt_the_other_items(app, broker):
    @app.batch_task(size=2)
    async def slow(numbers: list[int]) -> None:
        await trio.sleep(30)

    broker.run(app)
    handles = [slow.options(deadline=5).submit(1), slow.submit(2)]
    broker.run_until_done()
    assert states(handles) == ["dead", "completed"]


@pytest.mark.parametrize(("seconds", "expected"), [(10, "completed"), (100, "pending")])
def test_a_graceful_shutdown_finishes_or_releases_the_batch(app, broker, seconds, expected):
    @app.batch_task(size=2)
    async def slow(numbers: list[int]) -> None:
        await trio.sleep(seconds)

    worker = broker.run(app)
    handles = submit(slow, [1, 2])
    broker.advance(1)
    worker.stop()
    assert states(handles) == [expected] * 2


def test_middleware_wraps_the_batch_once(calls):
    class Record(Middleware):
        def before(self, ctx):
            calls.append(len(ctx.item_ids))

    app = App(worker_middleware=[Record()])
    double = declare_double(app, [], size=3)
    with inline(app):
        submit(double, range(3))
    assert calls == [3]


def test_items_work_in_chains_groups_and_durable_tasks(app, broker, calls):
    double = declare_double(app, calls)

    @app.task
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    @app.durable_task
    def parent(number: int) -> int:
        return double.task(number).result() + 1

    broker.run(app)
    assert [handle.result() for handle in submit(parent, range(4))] == [1, 3, 5, 7]
    chains = group([total.task([number]).then(double) for number in range(4)])
    assert chains.then(total).submit().result() == 12
    assert [sorted(call) for call in calls] == [[0, 1, 2, 3]] * 2


def test_an_item_can_compensate_a_step(app, broker, calls):
    @app.batch_task(size=2, wait=60)
    def refund(orders: list[str]) -> None:
        calls.append(sorted(orders))

    @step(name="charge", undo=refund)
    def charge(item: str) -> None: ...

    @app.durable_task
    def sell(order: str) -> None:
        charge(order)
        raise Fatal("out of stock")

    broker.run(app)
    submit(sell, ["a", "b"])
    broker.run_until_done()
    assert calls == [["a", "b"]]


@pytest.mark.parametrize("action", ["step", "checkpoint", "value"])
def test_a_batch_cannot_store_anything_for_its_first_item(app, broker, action):
    actions = {
        "step": step(name="fetch")(lambda: None),
        "checkpoint": lambda: current().checkpoint(b""),
        "value": lambda: app.value("stage", int).set(1),
    }

    @app.batch_task(size=1, retry=Retry(max_attempts=1))
    def wrong(numbers: list[int]) -> None:
        actions[action]()

    broker.run(app)
    with pytest.raises(TaskFailed, match="batch task"):
        wrong.submit(1).result()


def test_a_batch_can_submit_tasks_and_each_item_triggers_the_hook(app, broker, calls):
    double = declare_double(app, [], size=2)

    @app.batch_task(size=2)
    def forward(numbers: list[int]) -> None:
        submit(double, numbers[:1])
        double.task(numbers[1]).then(double).submit()

    @app.on_finished(double, queue="default")
    def done(task: Finished[int]) -> None:
        calls.append(task.state)

    broker.run(app)
    submit(forward, [1, 2])
    broker.run_until_done()
    assert calls == ["completed"] * 3


def test_each_item_goes_through_a_custom_codec(app, broker, calls):
    class Reversed(JsonCodec):
        def encode(self, value, hint):
            content_type, data = super().encode(value, hint)
            return f"reversed/{content_type}", data[::-1]

        def decode(self, data, content_type, hint):
            return super().decode(data[::-1], content_type.removeprefix("reversed/"), hint)

    double = declare_double(app, calls, size=2, codec=Reversed())
    broker.run(app)
    handles = submit(double, [12, 34])
    assert [handle.result() for handle in handles] == [24, 68]
    assert handles[0].status().result == b"42"


def test_each_item_has_its_own_expiry_and_result_ttl(app, broker, calls):
    double = declare_double(app, calls)
    broker.run(app)
    handles = [double.options(**options).submit(1) for options in ({"expires_in": 1}, {"result_ttl": 5}, {})]
    broker.advance(60)
    assert states(handles) == ["expired", "completed", "completed"]
    assert [handle.status().result for handle in handles] == [None, None, b"2"]


@pytest.mark.slow
def test_a_waiting_batch_survives_the_death_of_the_leader(app, calls):
    double = declare_double(app, calls)
    with cluster() as nodes:
        nodes.run(app)
        handles = submit(double, [1, 2])
        nodes.advance(1)
        nodes.kill(nodes.leader)
        assert [handle.result(timeout=20) for handle in handles] == [2, 4]
    assert calls == [[1, 2]]


@pytest.mark.roles(app="operator", reason="changes a queue")
def test_a_paused_queue_holds_a_ready_batch_until_it_resumes(app, broker, calls):
    double = declare_double(app, calls)
    broker.run(app)
    double.submit(1)
    app.client.pause("default")
    broker.advance(20)
    assert calls == []
    app.client.resume("default")
    broker.advance(0.5)
    assert calls == [[1]]


# ---- Named limits ----


def charged(app, name):
    [view] = app.client.limits(name)
    return view.used


@pytest.mark.parametrize("is_declared_by_submitter", [True, False])
def test_a_batch_is_charged_once_or_for_each_cost(app, broker, calls, is_declared_by_submitter):
    requests, tokens = app.limit("requests", quota="100/d"), app.limit("tokens", quota="1000/d")
    rows = app.limit("rows", quota="1000/d")
    double = declare_double(app, calls, limits=[requests, tokens.cost(lambda number: number), rows.cost(1)])
    submit(double if is_declared_by_submitter else double.options(limits=None), range(8))
    broker.run(app)
    broker.run_until_done()
    assert calls == [[0, 1, 2, 3], [4, 5, 6, 7]]
    assert [charged(app, name) for name in ("requests", "tokens", "rows")] == [2, 28, 8]


def test_used_replaces_the_estimate_of_the_whole_batch(app, broker):
    tokens = app.limit("tokens", quota="1000/d")

    @app.batch_task(size=3, limits=[tokens.cost(10)])
    def ask(numbers: list[int]) -> None:
        tokens.used(10)

    broker.run(app)
    submit(ask, range(3))
    broker.run_until_done()
    assert charged(app, "tokens") == 10


def test_a_batch_never_costs_more_than_one_period(app, broker, calls):
    double = declare_double(app, calls, limits=[app.limit("tokens", rate="100/m").cost(40)])
    broker.run(app)
    submit(double, range(4))
    broker.run_until_done()
    assert calls == [[0, 1], [2, 3]]


def test_a_batch_does_not_exceed_the_rest_of_a_quota(app, broker, calls):
    double = declare_double(app, calls, limits=[app.limit("daily", quota="6/d").cost(1)])
    broker.run(app)
    submit(double, range(12))
    broker.advance(60)
    assert calls == [[0, 1, 2, 3], [4, 5]]


def test_the_items_of_a_failed_batch_are_retried_together(app, broker, calls):
    @app.batch_task(size=8, wait=0.1, retry=Retry(backoff_base=60))
    def ask(numbers: list[int]) -> None:
        calls.append(len(numbers))
        if len(calls) < 3:
            raise ConnectionError

    broker.run(app)
    submit(ask, range(8))
    broker.run_until_done()
    assert calls == [8, 8, 8]


def test_halves_wait_as_long_as_the_function_asked(app, broker, calls):
    @app.batch_task(size=4, retry=TWICE)
    def ask(numbers: list[int]) -> None:
        calls.append(numbers)
        if len(calls) <= 2:
            raise Retry.after(60)

    broker.run(app, concurrency=1)
    handles = submit(ask, range(4))
    broker.advance(119)
    assert calls == [[0, 1, 2, 3]] * 2
    broker.advance(4)
    assert (calls[2:], states(handles)) == ([[0, 1], [2, 3]], ["completed"] * 4)


def test_a_batch_holds_one_slot(app, broker, calls):
    @app.batch_task(size=3, limits=[app.limit("slots", concurrency=2)])
    async def slow(numbers: list[int]) -> None:
        calls.append(numbers)
        await trio.sleep(10)

    broker.run(app, concurrency=5)
    submit(slow, range(9))
    broker.advance(5)
    assert calls == [[0, 1, 2], [3, 4, 5]]
    broker.run_until_done()
    [view] = app.client.limits("slots")
    assert (view.running, view.waiting) == (0, 0)


@pytest.mark.parametrize("end", ["cancel", "deadline", "timeout"])
@pytest.mark.roles(app="operator", reason="changes a limit")
def test_a_batch_keeps_its_slot_and_can_settle_after_its_first_items_have_ended(app, broker, calls, end):
    slot, tokens = app.limit("slot", concurrency=1), app.limit("tokens", quota="1000/d")

    @app.batch_task(size=3, limits=[slot, tokens.cost(10)])
    async def embed(numbers: list[int]) -> None:
        calls.append(numbers)
        await trio.sleep(30)
        tokens.used(300)

    early, late = ({}, {}) if end == "cancel" else ({end: 5}, {end: 10})
    ending = [embed.options(**early).submit(0), embed.submit(1), embed.options(**late).submit(2)][::2]
    submit(embed, [3, 4, 5])
    broker.run(app)
    for handle in ending if end == "cancel" else ():
        broker.advance(1)
        handle.cancel()
    broker.advance(20)
    assert "running" not in states(ending)
    assert calls == [[0, 1, 2]]
    app.client.pause_limit("slot", 60)
    broker.advance(20)
    assert [(limit.running, limit.used) for limit in app.client.limits()] == [(0, 0), (0, 300)]


@pytest.mark.parametrize(("accepted", "expected"), [(0, [0, 0]), (1, [1, 20])])
def test_a_returned_pause_refunds_only_a_batch_that_was_rejected_as_a_whole(app, broker, accepted, expected):
    requests, tokens = app.limit("requests", quota="10/d"), app.limit("tokens", quota="1000/d")

    @app.batch_task(size=2, limits=[requests, tokens.cost(10)])
    def ask(numbers: list[int]) -> list[int | Exception]:
        return [number if number < accepted else Snooze(30, pause=requests) for number in numbers]

    broker.run(app)
    submit(ask, range(2))
    broker.advance(1)
    assert [limit.used for limit in app.client.limits()] == expected
    assert not app.client.limits("requests")[0].is_open


def test_the_longest_returned_pause_applies(app, broker, calls):
    requests = app.limit("requests", rate="10/s")

    @app.batch_task(size=3, limits=[requests])
    def ask(delays: list[int]) -> list[Exception]:
        calls.append(delays)
        return [Snooze(delay, pause=requests) for delay in delays]

    broker.run(app)
    submit(ask, [1, 300, 1])
    broker.advance(200)
    assert calls == [[1, 300, 1]]


def test_a_pause_keeps_the_items_together_and_uses_no_attempt(app, broker, calls):
    requests = app.limit("requests", rate="10/s")

    @app.batch_task(size=2, limits=[requests])
    def ask(numbers: list[int]) -> None:
        calls.append(numbers)
        if len(calls) == 1:
            raise Snooze(30, pause=requests)

    broker.run(app, concurrency=1)
    handles = submit(ask, range(4))
    broker.advance(29)
    assert calls == [[0, 1]]
    broker.run_until_done()
    assert sorted(calls) == [[0, 1], [0, 1], [2, 3]]
    assert [handle.status().attempt for handle in handles] == [1] * 4


@pytest.mark.parametrize("is_raised", [True, False])
def test_repeated_pauses_double_the_delay_of_every_item(app, broker, calls, is_raised):
    requests = app.limit("requests", rate="10/s")

    @app.batch_task(size=3, limits=[requests])
    def ask(numbers: list[int]) -> list[Exception]:
        calls.append((round((broker.now - start).total_seconds()), numbers))
        if is_raised:
            raise Snooze(10, pause=requests)
        return [Snooze(10, pause=requests) for _ in numbers]

    broker.run(app)
    start = broker.now
    submit(ask, range(3))
    broker.advance(100)
    assert calls == [(seconds, [0, 1, 2]) for seconds in (0, 10, 30, 70)]


def test_an_item_with_a_key_from_another_client_runs_alone(app, broker, calls):
    double = declare_double(app, calls)
    for number in range(2):
        app.client.submit("double", b'{"item": %d}' % number, content_type="application/json", concurrency_key="key")
    submit(double, [2, 3])
    broker.run(app)
    broker.run_until_done()
    assert sorted(calls) == [[0], [1], [2, 3]]


# ---- Declarations ----

module_app = App(runtime="trio")


@module_app.batch_task()
def upper(texts: list[str]) -> list[str]:
    return [text.upper() for text in texts]


def test_a_batch_task_can_be_called_and_pickled():
    assert upper(["a"]) == ["A"]
    assert pickle.loads(pickle.dumps(upper)) is upper


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"size": 0}, "size"),
        ({"size": 1001}, "size"),
        ({"size": True}, "size"),
        ({"wait": -1}, "wait"),
        ({"wait": "2s"}, "wait"),
        ({"wait": float("nan")}, "wait"),
        ({"expires_in": 10}, "expires_in"),
        ({"order_key": "a"}, "order_key"),
        ({"concurrency_key": "a"}, "concurrency_key"),
        ({"rate_key": "a", "rate": "1/s"}, "rate_key"),
        ({"limits": [module_app.limit("slots", concurrency=1).per("a")]}, "slots"),
        ({"limits": [module_app.limit("tokens", rate="9/s").cost(lambda numbers: len(numbers))]}, "`item`"),
    ],
)
def test_an_invalid_option_fails_at_import(app, options, named):
    with pytest.raises(InvalidRequest, match=named):
        declare_double(app, [], **options)
    assert not app.tasks


def test_a_submission_cannot_add_a_key():
    with pytest.raises(InvalidRequest, match="order_key"):
        upper.options(order_key="a")


def two(a: list[int], b: int) -> None: ...
def single(a: int) -> None: ...
def scalar(a: list[int]) -> int: ...
def unserializable(a: list[App]) -> None: ...


@pytest.mark.parametrize("function", [two, single, scalar, unserializable])
def test_an_unsuitable_function_fails_at_import(app, function):
    with pytest.raises(ConfigError, match=function.__name__):
        app.batch_task()(function)


def test_the_decorator_needs_parentheses(app):
    with pytest.raises(TypeError, match="size="):
        app.batch_task(single)
