"""The problem list ranks failing steps high, and failures that the application has handled low."""

from contextlib import suppress

import pytest

from tq import App, Fatal, Retry, TaskFailed, group, sleep, step
from tq.cli.commands.cluster import fetch_problems
from tq.cli.commands.doctor import PROBLEM_STATE, _check_cluster
from tq.diagnosis.failures import FAILING_COUNT_MIN, OUTAGE_COUNT_MIN
from tq.testing import memory_broker

HANDLED = [
    "returned group",
    "caught",
    "caught and sleeping",
    "caught and continued",
    "caught and purged",
    "caught group",
    "awaited group",
    "chained group",
]
UNHANDLED = [
    "returned strict group",
    "uncaught",
    "only submitted",
    "submitted and continued",
    "strict chained group",
    "parent not resumed",
]


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def list_problems(broker):
    return fetch_problems(broker.client, broker.client.cluster_status())


def fails_doctor(broker):
    return any(row["state"] == PROBLEM_STATE for row in _check_cluster(broker.client, None, lambda *_: None))


@pytest.mark.parametrize(
    ("count", "seconds", "urgencies"), [(FAILING_COUNT_MIN, 80, ["now"]), (1, 80, []), (1, 3600, ["today"])]
)
def test_failing_steps_are_a_problem_while_their_tasks_sleep(broker, count, seconds, urgencies):
    app, is_down = App(), True

    @step(name="bill", retry=Retry(max_attempts=1000, cap=300))
    def bill() -> None:
        if is_down:
            raise ConnectionError

    @app.durable_task(name="subscription")
    def subscription() -> None:
        bill()
        sleep(86_400)

    broker.run(app)
    subscription.submit_many([()] * count)
    broker.advance(seconds)
    found = [(problem.code, problem.urgency, problem.count) for problem in list_problems(broker)]
    assert (found, fails_doctor(broker)) == ([("failing_steps", urgency, count) for urgency in urgencies], False)
    is_down = False
    broker.advance(600)
    assert list_problems(broker) == []


@pytest.mark.parametrize(
    ("failing", "healthy", "is_urgent"),
    [(OUTAGE_COUNT_MIN, 0, True), (OUTAGE_COUNT_MIN, OUTAGE_COUNT_MIN, False), (FAILING_COUNT_MIN, 0, False)],
)
def test_an_outage_is_urgent_even_if_the_group_tolerates_failures(broker, failing, healthy, is_urgent):
    app, is_down = App(), True

    @app.task(name="charge")
    def charge(account: int) -> None:
        if is_down and account < failing:
            raise ConnectionError

    @app.task(name="bill")
    def bill():
        return group((charge.task(account) for account in range(failing + healthy)), failed="skip")

    broker.run(app)
    bill.submit()
    broker.advance(30)
    assert [problem.code for problem in list_problems(broker)] == ["failing"] * is_urgent
    assert fails_doctor(broker) == is_urgent
    is_down = False
    broker.advance(120)
    assert list_problems(broker) == []


@pytest.mark.parametrize("case", HANDLED + UNHANDLED)
def test_only_unhandled_failures_of_children_are_urgent(broker, case):
    app = App()

    @app.task(name="upgrade", delay=20)
    def upgrade() -> int:
        raise Fatal("declined")

    @app.task(name="total")
    def total(results: list[int]) -> None: ...

    @app.task(name="plan")
    def plan():
        return group([upgrade.task()], failed="stop" if "strict" in case else "skip")

    @app.durable_task(name="parent", queue="parents")
    def parent(run: int = 1) -> None:
        if run > 3:
            sleep(86_400)
        elif run == 1 and "submitted" in case:
            upgrade.submit()
            sleep(30)
        elif run == 1:
            failed = "skip" if case == "awaited group" else "stop"
            with suppress(*[] if case == "uncaught" else [TaskFailed]):
                (group([upgrade.task()], failed=failed) if "group" in case else upgrade.task()).result()
        if "sleeping" in case:
            sleep(86_400)
        if "continued" in case:
            parent.continue_as_new(run + 1)

    broker.run(app)
    for _ in range(FAILING_COUNT_MIN):
        if "chained" in case:
            group([upgrade.task()], failed="stop" if "strict" in case else "skip").then(total).submit()
        elif "returned" in case:
            plan.submit()
        else:
            parent.submit()
    broker.advance(15)
    if case == "parent not resumed":
        broker.client.pause("parents")
    broker.advance(60)
    if "purged" in case:
        assert broker.client.purge_where(type="parent").done == FAILING_COUNT_MIN
    (problem,) = [each for each in list_problems(broker) if ":upgrade" in each.text and "Fatal" in each.text]
    expected = ("today", 0, False) if case in HANDLED else ("now", FAILING_COUNT_MIN, True)
    assert (problem.urgency, problem.count, fails_doctor(broker)) == expected
