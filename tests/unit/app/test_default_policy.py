"""The default retry policy outlasts an outage, except where hours of retries would do harm."""

import pytest

from tq import (
    App,
    Conflict,
    Fatal,
    InvalidRequest,
    NotInHandler,
    Retry,
    Snooze,
    TaskFailed,
    WaitTimeout,
    current,
    group,
    step,
)
from tq.cli.commands.cluster import fetch_problems
from tq.client.notices import FAILURES_LOGGER, Notices
from tq.testing import inline, memory_broker

FIVE = Retry(max_attempts=5)
FAST = Retry(backoff_base=0.01, factor=1)
HOUR = 3_600


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def declare(error=ConnectionError, **options):
    """Return a task that always fails, and the list to which each call adds its view of the attempts."""
    calls = []

    @App().task(name="call", **options)
    def call(_item: int = 0) -> None:
        context = current()
        calls.append((context.max_attempts, context.will_retry(error())))
        raise error()

    return call, calls


def expect(attempts, max_attempts=None):
    return [(max_attempts or attempts, number < attempts) for number in range(1, attempts + 1)]


def test_the_default_policy_lasts_about_ten_hours_and_run_until_done_outlasts_it(broker):
    call, calls = declare()
    broker.run(call.app)
    handle = call.submit()
    broker.run_until_done()
    status = handle.status()
    assert (status.state, status.reason, calls) == ("dead", "attempts", expect(20))
    assert 8 * HOUR < status.ended_at - status.created_at < 13 * HOUR


def test_inline_outlasts_the_policy_of_a_child(monkeypatch):
    monkeypatch.setattr("tq.testing.in_memory.INLINE_RUNS_MAX", 5)
    call, calls = declare()
    parent = call.app.task(name="parent")(lambda: call.submit().id)
    with inline(call.app):
        parent.submit()
    assert len(calls) == 20


@pytest.mark.parametrize(
    ("declared", "chosen", "of_queue", "attempts"),
    [
        (FAST, None, None, 20),
        (None, FAST, None, 20),
        (None, None, FAST, 20),
        (FIVE, None, None, 5),
        (None, FIVE, None, 5),
        (None, None, FIVE, 5),
        (None, FIVE, FAST, 5),
        (None, None, Retry(max_attempts=1), 1),
    ],
)
def test_the_task_and_its_worker_agree_on_the_attempts(broker, declared, chosen, of_queue, attempts):
    call, calls = declare(retry=declared)
    broker.run(call.app)
    broker.client.set_queue("default", retry=of_queue)
    (call if chosen is None else call.options(retry=chosen)).submit()
    broker.run_until_done()
    assert calls == expect(attempts)


def test_one_request_can_mix_five_attempts_with_the_default(broker):
    call, _calls = declare()
    specs = [call.options(retry=retry).spec() for retry in (None, FIVE, None, FIVE)]
    ids = [item.id for item in broker.client.submit_many(specs)]
    assert [broker.client.get(id).attempts_max for id in ids] == [20, 5, 20, 5]


@pytest.mark.parametrize("retry", [None, FIVE])
@pytest.mark.parametrize("route", ["chain", "group", "schedule", "run again"])
def test_a_derived_task_keeps_its_policy(broker, route, retry):
    call, _calls = declare(Fatal, retry=retry)
    first = call.app.task(name="first")(lambda: 1)
    broker.run(call.app)
    if route == "schedule":
        broker.client.set_cron("hourly", "@hourly", "call", b"{}", retry=retry)
        id = broker.client.run_cron("hourly")
    else:
        (group([first.task(), call.task()]) if route == "group" else first.task().then(call.task())).submit()
        broker.run_until_done()
        (id,) = [task.id for task in broker.client.list(type="call").tasks]
    if route == "run again":
        id = broker.client.run_again(id).id
    assert broker.client.get(id).attempts_max == (20 if retry is None else 5)


class OwnError(TypeError):
    pass


def list_problems(broker):
    return {each.code: each for each in fetch_problems(broker.client, broker.client.cluster_status())}


@pytest.mark.parametrize(
    "error", [NameError, ModuleNotFoundError, OwnError, lambda: ExceptionGroup("", [OSError(), AttributeError()])]
)
def test_a_programming_error_gets_all_attempts(broker, error):
    call, calls = declare(error, retry=FAST)
    broker.run(call.app)
    call.submit()
    broker.run_until_done()
    assert calls == expect(20)


@pytest.mark.parametrize(("error", "is_reported"), [(NameError, True), (ModuleNotFoundError, True), (KeyError, False)])
def test_doctor_reports_the_first_programming_error_until_a_retry_succeeds(broker, error, is_reported):
    app, errors = App(), [error]

    @app.task(name="call", retry=Retry(backoff_base=60))
    def call() -> None:
        if errors:
            raise errors.pop()

    broker.run(app)
    handle = call.submit()
    broker.advance(15)
    problem = list_problems(broker).get("bug")
    assert (problem is not None) == is_reported
    if problem:
        assert (error.__name__ in problem.text, problem.command) == (True, f"tq explain {handle.id}")
    broker.advance(90)
    assert (handle.status().state, list_problems(broker)) == ("completed", {})


@pytest.mark.parametrize("retry", [None, FIVE])
@pytest.mark.parametrize(
    "error",
    [lambda: InvalidRequest(""), lambda: NotInHandler(""), lambda: ExceptionGroup("", [OSError(), InvalidRequest("")])],
)
def test_a_call_that_tq_has_rejected_is_not_retried(broker, error, retry):
    call, calls = declare(error, retry=retry)
    broker.run(call.app)
    handle = call.submit()
    with pytest.raises(TaskFailed):
        handle.result()
    assert (handle.status().reason, [answer for _attempts, answer in calls]) == ("futile", [False])
    assert "tq rejected a call" in handle.explain().why


def test_a_hook_and_a_compensation_keep_their_attempts_after_a_rejected_call(broker):
    app, calls = App(), []

    def reject(name: str) -> None:
        calls.append(name)
        if calls.count(name) < 3:
            raise InvalidRequest("")

    @app.durable_task(name="order")
    def order() -> None:
        step(name="reserve", undo=release)(lambda: None)()
        raise Fatal("declined")

    release = app.task(name="release")(lambda: reject("undo"))
    app.on_finished(order, queue="default", name="hook")(lambda task: reject("hook"))
    broker.run(app)
    order.submit()
    broker.advance(300)
    assert calls == 3 * ["undo"] + 3 * ["hook"]


def test_a_batch_with_a_rejected_call_spares_its_other_items(broker):
    app = App()

    @app.batch_task(name="save", size=4, give_up_on=KeyError)
    def save(items: list[int]) -> None:
        if 2 in items:
            raise InvalidRequest("")

    broker.run(app)
    handles = save.submit_many([(item,) for item in range(4)])
    broker.advance(60)
    assert [handle.status().state for handle in handles] == ["completed", "completed", "dead", "completed"]


@pytest.mark.parametrize(("retry", "tries"), [(Retry(), 5), (FAST, 5), (Retry(20, 0.01, 1), 20)])
def test_a_step_has_five_tries_unless_it_sets_them(broker, retry, tries):
    app, calls = App(), []

    @step(name="pay", retry=retry)
    def pay() -> None:
        calls.append(1)
        raise ConnectionError

    order = app.durable_task(name="order", retry=Retry(max_attempts=1))(lambda: pay())
    broker.run(app)
    order.submit()
    broker.run_until_done()
    assert len(calls) == tries


@pytest.mark.parametrize(
    ("declared", "of_queue", "attempts"),
    [(None, None, 5), (FAST, None, 5), (Retry(20, 0.01, 1), None, 20), (None, Retry(max_attempts=2), 2)],
)
def test_a_map_has_five_attempts_unless_they_are_set(broker, declared, of_queue, attempts):
    call, calls = declare(retry=declared)
    broker.run(call.app)
    broker.client.set_queue("default", retry=of_queue)
    call.map([1], store=None, failed="keep", progress=False)
    assert calls == expect(attempts)


@pytest.mark.parametrize(
    ("overlap", "depth", "retry", "state", "runs"),
    [
        ("skip", 1, None, "dead", 4),
        ("skip", 2, None, "dead", 4),
        ("queue", 1, None, "dead", 4),
        ("allow", 1, None, "waiting", 4),
        ("skip", 1, Retry(max_attempts=20), "waiting", 1),
    ],
)
def test_default_retries_in_a_returned_workflow_make_no_schedule_skip(broker, overlap, depth, retry, state, runs):
    app, ids, answers = App(), [], []

    @app.task(name="part", retry=retry)
    def part(is_failing: bool, depth: int):
        if depth > 1:
            return part.task(is_failing, depth - 1)
        if is_failing:
            answers.append(current().will_retry(ConnectionError()))
            raise ConnectionError
        return None

    @app.cron("0 * * * *", name="report", overlap=overlap)
    @app.task(name="report")
    def report():
        ids.append(current().id)
        return group([part.task(len(ids) == 1, depth)])

    broker.run(app)
    while not ids:
        broker.advance(600)
    broker.advance(3 * HOUR + 60)
    assert (broker.client.get(ids[0]).state, len(ids)) == (state, runs)
    assert answers == [True] * (len(answers) - 1) + [state != "dead"]


@pytest.mark.parametrize("route", ["submit", "many", "chain", "client"])
@pytest.mark.parametrize(("earlier", "later"), [(FIVE, None), (FIVE, Retry()), (Retry(5, 0.01, 1), FAST)])
def test_a_key_that_was_used_with_the_earlier_default_is_a_duplicate(broker, route, earlier, later):
    call, _calls = declare()
    broker.use(call.app)

    def submit(retry):
        task = call.options(retry=retry, idempotency_key="key")
        if route == "client":
            return broker.client.submit("call", b"", retry=retry, idempotency_key="key").id
        if route == "many":
            return broker.client.submit_many([task.spec(), task.spec()])[1].id
        if route == "chain":
            part = call.options(retry=retry)
            return part.task().then(part.task()).submit(idempotency_key="key").id
        return task.submit().id

    assert submit(earlier) == submit(later)
    with pytest.raises(Conflict):
        call.options(retry=Retry(max_attempts=20), idempotency_key="key#0" if route == "chain" else "key").submit(7)


@pytest.mark.parametrize("route", ["task", "chain", "group", "parent"])
def test_a_wait_shows_each_failure_once(broker, caplog, route):
    call, calls = declare()
    other = call.app.task(name="other")(lambda: None)
    parent = call.app.durable_task(name="parent")(lambda: call.submit().result())
    awaited = {"chain": call.task().then(other.task()), "group": group([other.task(), call.task()]), "parent": parent}
    broker.run(call.app)
    handle = awaited.get(route, call).submit()
    broker.client._core.notices = Notices()  # Only clients that run in real time have them.
    with pytest.raises(WaitTimeout):
        broker.client.wait(handle.id, 240)
    shown = [record.args[:4] for record in caplog.records if record.name == FAILURES_LOGGER]
    assert shown == [("call", "ConnectionError", "", attempt) for attempt in range(1, len(calls) + 1)]
    assert len(shown) == 6


@pytest.mark.parametrize(
    ("minutes", "has_successor", "error", "is_reported"),
    [
        (11, True, ConnectionError, True),
        (9, True, ConnectionError, False),
        (11, False, ConnectionError, False),
        (11, True, lambda: Snooze(300), False),
    ],
)
def test_doctor_reports_an_order_key_that_retries_block(broker, minutes, has_successor, error, is_reported):
    call, _calls = declare(error, order_key="customer-7")
    broker.run(call.app)
    first, *_others = [call.submit() for _ in range(1 + has_successor)]
    broker.advance(minutes * 60)
    problems = list_problems(broker)
    assert ("retrying_key" in problems) == is_reported
    if is_reported:
        (problem,) = problems.values()
        assert ("customer-7" in problem.text, problem.command) == (True, f"tq explain {first.id}")
