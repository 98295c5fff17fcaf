"""A retry of a dead task whose unique key another task has taken."""

import pytest

from tq import App, Fatal, InvalidRequest, Unique, sleep
from tq.cli.commands.cluster import fetch_problems
from tq.cli.output.render import to_json
from tq.diagnosis.tasks import suggest_next_steps
from tq.testing import memory_broker

CACHE_S = 10  # The broker reuses its list of failures for a shorter time.


class Billing:
    """Dead subscriptions: ana has subscribed again, bo has not, and both subscriptions of cy have died."""

    def __init__(self, broker, during="running"):
        self.broker, self.client, self.is_broken = broker, broker.client, True
        app = App()

        @app.durable_task(name="subscription", unique=lambda customer: Unique(customer, during=during))
        def subscription(customer: str) -> None:
            if self.is_broken:
                raise Fatal("a bad deploy")
            sleep(86_400)

        broker.run(app)
        self.dead = []
        for customer in ("ana", "bo", "cy", "cy"):
            self.dead.append(subscription.submit(customer).id)
            broker.advance(1)
        self.is_broken = False
        subscription.submit("ana")

    def problems(self):
        self.broker.advance(CACHE_S)
        return {problem.code: problem for problem in fetch_problems(self.client, self.client.cluster_status())}


@pytest.fixture
def billing():
    with memory_broker() as broker:
        yield Billing(broker)


def count_warnings(caplog):
    return sum("unique key" in message for message in caplog.messages)


def test_suggested_retry_starts_no_second_holder(billing, caplog):
    problem = billing.problems()["dead"]
    assert (problem.count, problem.command.endswith("--unique-key free")) == (2, True)
    job = billing.client.retry_where(state="dead", **problem.tasks)
    assert (job.done, job.shared_keys, count_warnings(caplog)) == (2, 0, 0)
    (problem,) = billing.problems().values()
    assert (problem.count, problem.tasks, problem.command.startswith("tq list")) == (2, {}, True)


def test_explanation_suggests_a_retry_only_if_the_key_is_free(billing):
    advice = [" ".join(suggest_next_steps(to_json(billing.client.explain(id).facts))) for id in billing.dead[:2]]
    assert ["tq retry" in text for text in advice] == [False, True]


def test_retry_by_id_warns_and_is_a_problem(billing, caplog):
    changes = billing.client.retry_many(billing.dead[:2])
    assert [(change.error, change.has_shared_key) for change in changes] == [(None, True), (None, False)]
    assert (count_warnings(caplog), billing.problems()["shared_key"].count) == (1, 1)
    assert len(billing.client.list(state="live", unique_key="held").tasks) == 2
    billing.client.cancel(billing.dead[0])
    assert "shared_key" not in billing.problems()


def test_bulk_retry_without_the_filter_warns(billing, caplog):
    job = billing.client.retry_where(state="dead")
    assert (job.done, job.shared_keys, count_warnings(caplog), billing.problems()["shared_key"].count) == (4, 2, 1, 2)


def test_key_that_only_deduplicates_pending_tasks_is_ignored(caplog):
    with memory_broker() as broker:
        billing = Billing(broker, during="pending")
        assert billing.client.retry_where(state="dead", **billing.problems()["dead"].tasks).done == 4
        assert (count_warnings(caplog), billing.problems()) == (0, {})


def test_invalid_filter_is_rejected(billing):
    with pytest.raises(InvalidRequest, match="free or held"):
        billing.client.list(unique_key="ana")
