"""The default retry policy outlasts an outage, except where hours of retries would do harm."""

from __future__ import annotations

import pytest

from tq import App, Conflict, Fatal, InvalidRequest, Retry, Snooze, TaskFailed, WaitTimeout, current, group, step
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


@pytest.mark.parametrize("retry", [None, FAST])
@pytest.mark.parametrize(
    "error",
    [
        NameError,
        ModuleNotFoundError,
        AttributeError,
        OwnError,
        lambda: InvalidRequest(""),
        lambda: ExceptionGroup("", [OSError(), TypeError()]),
    ],
)
def test_a_programming_error_gets_five_attempts_each_time(broker, error, retry):
    call, calls = declare(error, retry=retry)
    broker.run(call.app)
    handle = call.submit()
    with pytest.raises(TaskFailed):
        handle.result()
    assert "programming error" in handle.explain().why
    broker.client.retry(handle.id)
    broker.run_until_done()
    assert calls == 2 * expect(5, 20)


@pytest.mark.parametrize("place", ["declaration", "submission", "queue"])
def test_a_programming_error_gets_the_attempts_that_were_set(broker, place):
    twenty = Retry(max_attempts=20, backoff_base=0.01, factor=1)
    call, calls = declare(TypeError, retry=twenty if place == "declaration" else None)
    broker.run(call.app)
    broker.client.set_queue("default", retry=twenty if place == "queue" else None)
    (call.options(retry=twenty) if place == "submission" else call).submit()
    broker.run_until_done()
    assert calls == expect(20)


def test_a_batch_with_a_programming_error_spares_its_other_items(broker):
    app = App()

    @app.batch_task(name="save", size=4, give_up_on=KeyError)
    def save(items: list[int]) -> None:
        if 2 in items:
            raise TypeError

    broker.run(app)
    handles = save.submit_many([(item,) for item in range(4)])
    broker.advance(HOUR / 4)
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
    ("kind", "is_replaced"),
    [
        ("failure", True),
        ("timeout", True),
        ("own policy", False),
        ("queue's policy", False),
        ("steps", False),
        ("checkpoint", False),
        ("snooze", False),
        ("snooze after a failure", False),
        ("overlap=queue", True),
        ("overlap=allow", False),
    ],
)
def test_a_scheduled_run_in_its_default_backoff_yields_to_the_next_run(broker, kind, is_replaced):
    app, ids = App(), []
    twenty = Retry(max_attempts=20)

    @app.cron("*/5 * * * *", name="report", overlap=kind.partition("=")[2] or "skip")
    @(app.durable_task if kind == "steps" else app.task)(
        name="report", timeout=2, retry=twenty if kind == "own policy" else None
    )
    def report() -> None:
        ids.append(current().id)
        if current().id != ids[0]:
            return
        if kind == "steps":
            step(name="load")(lambda: None)()
        if kind == "checkpoint":
            current().checkpoint(b"row 500")
        if kind == "timeout":
            current().wait_cancelled(10)
        if kind == "snooze" or (kind == "snooze after a failure" and len(ids) > 1):
            raise Snooze(HOUR)
        raise ConnectionError

    broker.client.set_queue("default", retry=twenty if kind == "queue's policy" else None)
    broker.run(app)
    broker.advance(16 * 60)
    first, schedule = broker.client.get(ids[0]), broker.client.get_cron("report")
    assert first.state == ("dead" if is_replaced else "scheduled")
    if is_replaced:
        assert (schedule.runs, schedule.skipped, len(set(ids))) == (3, 0, 3)
        assert "next run" in broker.client.explain(first.id).why


def test_a_schedule_that_queues_its_runs_skips_none_if_each_fails(broker):
    call, _calls = declare()
    call.app.cron("*/5 * * * *", name="report", overlap="queue")(call)
    broker.run(call.app)
    broker.advance(7 * 60)
    (first,) = broker.client.list(type="call").tasks
    broker.advance(5 * 60)
    assert broker.client.get(first.id).state == "scheduled"  # The second run can still wait for it.
    broker.advance(20 * 60)
    schedule = broker.client.get_cron("report")
    assert (schedule.runs, schedule.skipped, broker.client.get(first.id).state) == (6, 0, "dead")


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
    app, ids = App(), []

    @app.task(name="part", retry=retry)
    def part(is_failing: bool, depth: int):
        if depth > 1:
            return part.task(is_failing, depth - 1)
        if is_failing:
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


def test_a_schedule_that_skips_has_five_attempts_with_its_own_backoff(broker):
    for overlap, attempts in [("skip", 5), ("queue", 5), ("allow", 20)]:
        broker.client.set_cron(overlap, "@daily", "call", b"{}", overlap=overlap, retry=FAST)
        assert broker.client.get(broker.client.run_cron(overlap)).attempts_max == attempts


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
    problems = {each.code: each for each in fetch_problems(broker.client, broker.client.cluster_status())}
    assert ("retrying_key" in problems) == is_reported
    if is_reported:
        (problem,) = problems.values()
        assert ("customer-7" in problem.text, problem.command) == (True, f"tq explain {first.id}")
