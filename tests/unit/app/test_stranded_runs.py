"""A run from an earlier definition of its schedule, which the connected workers cannot run."""

from contextlib import nullcontext
from datetime import UTC, datetime

import pytest

from tests.unit.cli.fake import run
from tq import App, CronSpec, TaskFailed, current, sleep
from tq.testing import memory_broker

BLOCKING = {"skip": ("skip", None), "queue": ("queue", None), "unique key": ("allow", "feeds")}


@pytest.fixture
def broker():
    with memory_broker(start=datetime(2030, 1, 1, 0, 0, 1, tzinfo=UTC)) as broker:
        yield broker


def build(runs, overlap="skip", unique=None, *, name="sync", queue="default", has_limit=False):
    def plain() -> None:
        runs.append(current().scheduled_at)

    def with_limit(limit: int = 10) -> None:
        plain()

    app = App(name="shop")
    task = app.task(name=name, queue=queue, unique=unique)(with_limit if has_limit else plain)
    app.cron("* * * * *", name="feeds", overlap=overlap, kwargs={"limit": 50} if has_limit else {})(task)
    return app


def leave_run(broker, app):
    """Return the ID of a run that has become due after the app's worker has stopped."""
    worker = broker.worker(app)
    broker.advance(5)
    worker.stop()
    broker.advance(60)
    return broker.client.get_cron("feeds").last_id


@pytest.mark.parametrize("policy", BLOCKING.values(), ids=BLOCKING)
@pytest.mark.parametrize("earlier", [{"name": "refresh"}, {"queue": "slow"}, {"has_limit": True}], ids=str)
def test_stranded_run_is_dead_when_the_next_one_is_due(broker, earlier, policy):
    runs = []
    id = leave_run(broker, build(runs, *policy, **earlier))
    broker.worker(build(runs, *policy))
    broker.advance(30)
    assert broker.client.get(id).state in ("pending", "scheduled")
    broker.advance(150)
    assert (broker.client.get(id).reason, len(set(runs)), len(runs)) == ("stranded", 3, 3)
    assert broker.client.get_cron("feeds").skipped == 0


def test_stranded_run_can_be_retried_with_its_release(broker):
    old_runs = []
    id = leave_run(broker, old := build(old_runs, name="refresh"))
    broker.worker(build([]))
    broker.advance(60)
    with pytest.raises(TaskFailed, match="no connected worker could run it"):
        old.tasks["refresh"].handle(id).result()
    broker.worker(old)
    broker.client.retry(id)
    broker.advance(5)
    assert old_runs == [datetime(2030, 1, 1, 0, 1, tzinfo=UTC).timestamp()]


@pytest.mark.parametrize("earlier", [{"name": "refresh"}, {"has_limit": True}], ids=str)
def test_stranded_run_fails_doctor_until_it_is_deleted(broker, earlier):
    id = leave_run(broker, build([], **earlier))
    broker.worker(build([]))
    broker.advance(180)
    result = run(nullcontext(broker.client), "doctor")
    assert (result.exit_code, "stranded" in result.stdout) == (1, True)
    broker.client.purge(id)
    assert run(nullcontext(broker.client), "doctor").exit_code == 0


@pytest.mark.parametrize("delay_s", [0, 8], ids=["before the rejection", "after the rejection"])
@pytest.mark.parametrize(("has_limit", "state"), [(True, "completed"), (False, "dead")])
def test_fallback_worker_tries_a_rejected_run_first(broker, delay_s, has_limit, state):
    id = leave_run(broker, build([], has_limit=True))
    broker.advance(45)
    broker.worker(build([]))
    broker.advance(delay_s)
    broker.worker(build([], has_limit=has_limit), fallback=True)
    broker.advance(180)
    assert broker.client.get(id).state == state


def test_queued_run_that_is_stranded_too_ends_next(broker):
    runs = []
    leave_run(broker, build(runs, "queue", name="refresh"))
    broker.advance(60)
    broker.worker(build(runs, "queue"))
    broker.advance(180)
    assert (len(runs), len(broker.client.list(state="dead").tasks)) == (3, 2)


def test_run_that_blocks_no_other_keeps_waiting(broker):
    id = leave_run(broker, build([], "allow", name="refresh"))
    broker.worker(build([], "allow"))
    broker.advance(180)
    assert broker.client.get(id).state == "pending"


@pytest.mark.parametrize("payload", [b"old", b"new"])
def test_outage_strands_no_run(broker, payload):
    broker.client.set_cron("feeds", "* * * * *", "sync", b"old")
    broker.advance(60)
    id = broker.client.set_cron("feeds", "* * * * *", "sync", payload).last_id
    broker.advance(180)
    assert broker.client.get(id).state == "pending"


def test_run_that_has_a_worker_keeps_waiting(broker):
    broker.client.pause("default")
    id = leave_run(broker, old := build([], name="refresh"))
    broker.worker(old)
    broker.advance(5)
    broker.worker(build([]))
    broker.advance(180)
    assert (broker.client.get(id).state, broker.client.get_cron("feeds").type) == ("pending", "sync")


def test_run_with_steps_keeps_waiting(broker):
    old = App(name="shop")

    @old.durable_task(name="refresh")
    def refresh() -> None:
        sleep(10)

    broker.client.set_cron_spec(CronSpec("feeds", "* * * * *", refresh.spec()))
    worker = broker.worker(old)
    broker.advance(62)
    worker.stop()
    id = broker.client.set_cron("feeds", "* * * * *", "sync").last_id
    broker.advance(180)
    assert broker.client.get(id).state == "pending"
