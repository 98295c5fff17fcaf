"""The default retries of a scheduled run end before they would block the next run, and ``will_retry`` knows that."""

import pytest

from tq import App, Retry, Snooze, Unique, current, step
from tq.cli.commands.cluster import fetch_problems
from tq.testing import memory_broker

HOUR = 3_600
SLOW = Retry(backoff_base=100, jitter=0)
TWENTY = Retry(max_attempts=20, backoff_base=100, jitter=0)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def fail(error=None):
    raise error or ConnectionError


def progress_in_each_attempt(calls):
    for number in range(calls):
        step(name="load")(lambda number: None)(number)


def reserve():
    step(name="reserve", undo=App().task(name="release")(lambda: None))(lambda: None)()


def start(broker, body, *, is_published=False, overlap="skip", run_retry=None, **options):
    """Run a five-minute schedule whose first run fails after ``body``. Return that run and its answers."""
    app, ids, answers = App(), [], []

    @app.durable_task(name="report", timeout=400, **options)
    def report() -> None:
        ids.append(current().id)
        if current().id == ids[0]:
            try:
                body(len(answers) + 1)
                fail()
            except Exception as error:
                answers.append(current().will_retry(error))
                raise

    if not (is_published or run_retry):
        app.cron("*/5 * * * *", name="report", overlap=overlap)(report)
    broker.run(app)
    if is_published or run_retry:
        broker.advance(5)
        broker.client.set_cron(
            "report", "*/5 * * * *", "report", b"{}", content_type="application/json", retry=run_retry
        )
    broker.advance(19 * 60)
    return broker.client.get(ids[0]), answers


def nothing(_calls):
    pass


@pytest.mark.parametrize(
    ("body", "options", "attempts"),
    [
        (nothing, {}, 6),
        (nothing, {"retry": SLOW}, 2),
        (nothing, {"run_retry": SLOW}, 2),
        (nothing, {"retry": SLOW, "is_published": True}, 2),
        (nothing, {"retry": SLOW, "overlap": "queue"}, 2),
        (nothing, {"retry": SLOW, "overlap": "allow", "unique": Unique("report")}, 2),
        (lambda _calls: fail(Retry.after(HOUR)), {}, 1),
        (lambda _calls: step(name="call")(fail)(), {"retry": SLOW}, 2),
        (lambda _calls: progress_in_each_attempt(1), {"retry": SLOW}, 2),
        (lambda _calls: current().checkpoint(b"row 500"), {"retry": SLOW}, 2),
    ],
)
def test_a_run_is_not_retried_past_the_next_run(broker, body, options, attempts):
    first, answers = start(broker, body, **options)
    assert (first.state, first.reason, answers) == ("dead", "attempts", [True] * (attempts - 1) + [False])
    assert "next run" in broker.client.explain(first.id).why
    schedule = broker.client.get_cron("report")
    assert (schedule.runs, schedule.skipped) == (3, 0)


@pytest.mark.parametrize(
    ("body", "options", "is_reported"),
    [
        (nothing, {"retry": TWENTY}, True),
        (nothing, {"run_retry": TWENTY}, True),
        (nothing, {"retry": TWENTY, "is_published": True}, True),
        (nothing, {"overlap": "allow"}, False),
        (lambda _calls: fail(Snooze(HOUR)), {}, False),
        (lambda _calls: reserve(), {"retry": SLOW}, True),
        (progress_in_each_attempt, {"retry": Retry(backoff_base=400)}, True),
        (lambda calls: current().checkpoint(b"%d" % calls), {"retry": SLOW}, True),
    ],
)
def test_a_run_that_is_exempt_keeps_its_retries(broker, body, options, is_reported):
    first, answers = start(broker, body, **options)
    assert (first.state, all(answers)) == ("scheduled", True)
    problems = fetch_problems(broker.client, broker.client.cluster_status())
    assert any("still being retried" in problem.text for problem in problems) == is_reported


@pytest.mark.parametrize(("has_checkpoints", "state"), [(False, "dead"), (True, "scheduled")])
def test_the_broker_applies_the_rule_to_a_timeout(broker, has_checkpoints, state):
    app, ids = App(), []

    @app.cron("*/5 * * * *", name="report")
    @app.task(name="report", timeout=2, retry=SLOW)
    def report() -> None:
        ids.append(current().id)
        if has_checkpoints:
            current().checkpoint(b"%d" % len(ids))
        current().wait_cancelled(10)

    broker.run(app)
    broker.advance(14 * 60)
    assert (broker.client.get(ids[0]).state, broker.client.get_cron("report").skipped) == (state, has_checkpoints)


def test_a_promised_retry_takes_place_although_the_handler_outlasts_the_next_run(broker):
    app, calls = App(), []

    @app.cron("*/5 * * * *", name="report")
    @app.task(name="report")
    def report() -> None:
        calls.append(current().attempt)
        if len(calls) == 1 and current().will_retry(error := ConnectionError()):
            current().wait_cancelled(400)
            raise LookupError from error

    broker.run(app)
    broker.advance(14 * 60)
    assert calls == [1, 2]


def test_the_last_attempt_of_a_run_leaves_its_blocks(broker):
    calls = []

    def body(_calls):
        try:
            step(name="call")(lambda: (calls.append("call"), fail())[1])()
        finally:
            step(name="unlock")(lambda: calls.append("unlock"))()

    first, _answers = start(broker, body, retry=SLOW)
    assert (first.state, calls) == ("dead", ["call", "call", "unlock"])
    assert broker.client.get_cron("report").skipped == 0
