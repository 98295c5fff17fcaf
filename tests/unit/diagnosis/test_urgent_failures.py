"""One dead task fails `tq doctor` if it is a compensation, or the most recently finished run of a schedule."""

from contextlib import nullcontext

import anyio
import pytest

from tests.unit.cli.fake import run
from tq import App, Fatal, step
from tq.testing import memory_broker

pytestmark = pytest.mark.roles(app="operator", reason="pauses schedules and retries tasks")


def is_healthy(broker):
    return run(nullcontext(broker.client), "doctor").exit_code == 0


def run_schedule(broker, outcomes):
    """Run an hourly schedule once for each outcome, and return the tasks' function."""
    app, left = App(), list(outcomes)

    @app.cron("0 * * * *")
    @app.task(name="report")
    async def report(is_manual: bool = False) -> None:
        outcome = "dies" if is_manual else left.pop(0)
        if outcome == "dies":
            raise Fatal("the supplier is down")
        await anyio.sleep(600 if outcome == "runs" else 0)

    broker.run(app)
    for _ in range(12 * (len(outcomes) + 1)):
        if left:
            broker.advance(300)
    assert not left
    return report


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        (["dies"], False),
        (["dies", "dies"], False),
        (["completes", "dies"], False),
        (["dies", "runs"], False),
        (["dies", "completes"], True),
        (["dies", "completes", "runs"], True),
    ],
    ids=str,
)
def test_only_the_most_recently_finished_run_counts(outcomes, expected):
    with memory_broker() as broker:
        run_schedule(broker, outcomes)
        assert is_healthy(broker) == expected


def test_paused_schedule_and_manual_submission_do_not_count():
    with memory_broker() as broker:
        report = run_schedule(broker, ["dies", "completes"])
        report.submit(is_manual=True)
        broker.advance(1)
        assert is_healthy(broker)
    with memory_broker() as broker:
        run_schedule(broker, ["dies"])
        broker.client.pause_cron("report")
        assert is_healthy(broker)


def test_dead_compensation_counts_until_it_is_retried():
    app, is_down = App(), [True]

    @app.task(name="refund")
    def refund() -> None:
        if is_down:
            raise Fatal("the provider is down")

    charge = step(name="charge", undo=refund)(lambda: None)

    @app.durable_task(name="sell")
    def sell() -> None:
        charge()
        raise Fatal("out of stock")

    with memory_broker() as broker:
        broker.run(app)
        sell.submit()
        broker.advance(5)
        assert not is_healthy(broker)
        is_down.clear()
        (dead,) = broker.client.list(type="refund").tasks
        broker.client.retry(dead.id)
        broker.advance(5)
        assert is_healthy(broker)
