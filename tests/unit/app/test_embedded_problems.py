"""What ``Embedded.problems`` returns, and which of a queue's problems reach the application's log."""

import asyncio

import pytest

from tq import App, BrokerUnavailable, Fatal, TaskFailed
from tq.diagnosis.inspection import Inspection
from tq.diagnosis.news import REMINDER_S, ProblemNews
from tq.testing import memory_broker

app = App()


@app.task(name="works")
def works() -> None: ...


@app.task(name="fails")
def fails() -> None:
    raise Fatal("broken")


@app.task(name="also-fails")
def also_fails() -> None:
    raise Fatal("broken")


@app.durable_task(name="catches")
def catches() -> None:
    try:
        fails.task().result()
    except TaskFailed:
        works.submit()


@pytest.fixture
def broker():
    with memory_broker() as broker:
        broker.run(app)
        yield broker


class Watch:
    """Checks a broker every 30 seconds of its virtual time."""

    def __init__(self, broker):
        self._broker, self._news, self._since = broker, ProblemNews(), broker.now.timestamp()

    def check(self, after_s=30, client=None):
        self._broker.advance(after_s)
        inspection = Inspection()
        inspection.fetch(client or self._broker.client)
        news = self._news.update(inspection, now_s=self._broker.now.timestamp(), watched_since=self._since)
        return [(problem.code, problem.count) for problem in news]


class Unresponsive:
    def __init__(self, client, method):
        self._client, self._method = client, method

    def __getattr__(self, name):
        if name == self._method:
            raise BrokerUnavailable("no response")
        return getattr(self._client, name)


def test_healthy_application_has_no_news(broker):
    watch = Watch(broker)
    catches.submit(), works.submit(), works.options(delay=10 * REMINDER_S).submit()
    broker.client.pause("later")
    works.options(queue="later").submit()
    assert [watch.check(), watch.check(), watch.check(REMINDER_S)] == [[], [], []]


def test_each_further_death_is_news_even_if_the_count_stays_level(broker):
    watch, first = Watch(broker), fails.submit()
    assert [watch.check(), watch.check()] == [[("dead", 1)], []]
    fails.submit()
    assert watch.check() == [("dead", 2)]
    broker.client.purge(first.id)
    last = fails.submit()
    assert watch.check() == [("dead", 2)]
    broker.client.purge(last.id)
    catches.submit()
    assert [watch.check(), watch.check(REMINDER_S)] == [[], []]


def test_restart_repeats_old_deaths_in_one_line(broker):
    fails.submit_many([()] * 2), also_fails.submit()
    broker.advance(30)
    watch = Watch(broker)
    assert [watch.check(), watch.check()] == [[("dead", 3)], []]


def test_missing_worker_needs_two_checks_and_is_repeated_hourly(broker):
    watch = Watch(broker)
    broker.client.submit("unknown", b"")
    reported = [("no_worker", 1)]
    assert [watch.check(), watch.check(), watch.check(), watch.check(REMINDER_S)] == [[], reported, [], reported]


@pytest.mark.parametrize("method", ["cluster_status", "queues", "workers", "failures"])
def test_failed_request_repeats_nothing_and_is_news_only_if_it_fails_again(broker, method):
    watch, client = Watch(broker), Unresponsive(broker.client, method)
    fails.submit(), broker.client.submit("unknown", b"")
    assert [watch.check(), watch.check()] == [[("dead", 1)], [("no_worker", 1)]]
    assert [watch.check(client=client), watch.check()] == [[], []]
    assert [watch.check(client=client), watch.check(client=client)] == [[], [("unchecked", 0)]]


def test_problems_work_under_a_test_broker_with_the_app_role(broker):
    queue = app.embedded("unused", outbox="sqlite:///unused.db")
    assert queue.problems() == []
    fails.submit()
    broker.run_until_idle()
    assert [(problem.code, problem.tasks["type"]) for problem in queue.problems()] == [("dead", "fails")]
    assert asyncio.run(queue.aproblems()) == queue.problems()


@pytest.mark.roles(app="worker", reason="this role cannot read")
def test_missing_permission_is_reported(broker):
    (problem,) = app.embedded().problems()
    assert problem.code == "unchecked"
    assert "`app`" in problem.action


def test_default_address_is_not_checked(monkeypatch):
    monkeypatch.delenv("TQ_BROKERS", raising=False)
    problems = App().embedded("unused", outbox="sqlite:///unused.db").problems()
    assert [problem.code for problem in problems] == ["unchecked", "unchecked"]


def test_only_dead_tasks_are_listed_with_their_error(broker):
    dead, completed = fails.submit(), works.submit()
    broker.run_until_idle()
    errors = {task.id: task.error for task in app.client.list().tasks}
    error_type, message, traceback = app.client.get(dead.id).error
    assert traceback
    assert (tuple(errors[dead.id]), errors[completed.id]) == ((error_type, message, ""), None)
