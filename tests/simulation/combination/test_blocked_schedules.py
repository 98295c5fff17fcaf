"""A schedule whose run never finishes is reported, with each overlap policy and after a failover."""

import pytest

from tests.support.explanations import list_queue_problems
from tq import App, sleep
from tq.broker.stats.queue_summary import REPORTED_PER_QUEUE_MAX
from tq.testing import cluster, memory_broker

DAY_S = 86_400
REMEDIES = {
    "cancel": lambda client, run: client.cancel(run),
    "pause": lambda client, run: client.pause_cron("sync"),
    "remove": lambda client, run: client.remove_cron("sync"),
}


def list_notes(client):
    problems = [problem for queue in client.queues() for problem in list_queue_problems(queue, None)]
    return [(problem.about, problem.urgency) for problem in problems if problem.code == "schedule_blocked"]


@pytest.mark.parametrize("remedy", REMEDIES)
@pytest.mark.parametrize("options", [{}, {"overlap": "queue"}, {"overlap": "allow", "unique": "key"}], ids=str)
def test_consecutive_skips_are_a_note_until_the_cause_ends(options, remedy):
    with memory_broker() as broker:
        client = broker.client
        client.set_cron("sync", "@every 1m", "sync", **options)
        broker.advance(90)
        run = client.get_cron("sync").last_id
        broker.advance(60)
        assert list_notes(client) == []
        broker.advance(60)
        assert list_notes(client) == [(run, "today")]
        REMEDIES[remedy](client, run)
        assert list_notes(client) == []


@pytest.mark.parametrize("overlap", ["allow", "cancel"])
def test_schedule_that_keeps_submitting_is_not_blocked(overlap):
    with memory_broker() as broker:
        broker.client.set_cron("sync", "@every 1m", "sync", overlap=overlap)
        broker.advance(330)
        assert broker.client.queues()[0].more == {}


def test_nightly_job_is_reported_after_one_skip():
    with memory_broker() as broker:
        broker.client.set_cron("sync", "0 3 * * *", "sync")
        broker.advance(2 * DAY_S)
        assert list_notes(broker.client) == [(broker.client.get_cron("sync").last_id, "today")]


def test_note_survives_a_failover():
    with cluster(3) as nodes:
        nodes.client.set_cron("sync", "@every 1s", "sync")
        nodes.advance(4)
        nodes.kill(nodes.leader)
        assert list_notes(nodes.client) == [(nodes.client.get_cron("sync").last_id, "today")]


def test_suspended_runs_do_not_displace_others():
    app = App()

    async def nap() -> None:
        await sleep(DAY_S)

    task = app.durable_task(name="nap")(nap)
    for number in range(REPORTED_PER_QUEUE_MAX):
        app.cron("@every 1m", name=f"nap-{number}")(task)
    with memory_broker() as broker:
        broker.run(app)
        broker.client.set_cron("sync", "@every 2m", "sync")
        broker.advance(300)
        states = [view["state"] for view in broker.client.queues()[0].more["blocked_schedules"]]
        assert states == ["pending"] + ["waiting"] * (REPORTED_PER_QUEUE_MAX - 1)
