"""What happens to an app's schedules when its code changes."""

import asyncio
import json
from contextlib import nullcontext
from datetime import UTC, datetime

import pytest
import structlog

from tests.unit.cli.fake import run
from tq import App, CronSpec, current
from tq.broker.leader.services.log_dropped_work import RETIRED_EVENT
from tq.testing import memory_broker

HOUR = 3_600


class Cluster:
    """A broker for versions of an app whose task ``bill`` can have an hourly schedule."""

    def __init__(self, broker):
        self.broker, self.runs = broker, []

    def build(self, schedule, tasks=("bill", "mail"), expression="0 * * * *"):
        app = App()
        for name in tasks:
            app.task(name=name)(lambda: self.runs.append(current().headers["tq-cron"]))
        if schedule is not None:
            app.cron(expression, name=schedule)(app.tasks[tasks[0]])
        return app

    def start(self, schedule, *, for_s=120, queues=None, **code):
        worker = self.broker.worker(self.build(schedule, **code), **({"queues": queues} if queues else {}))
        self.broker.advance(for_s)
        return worker

    def runs_in(self, hours):
        self.runs.clear()
        self.broker.advance(hours * HOUR)
        return sorted(self.runs)

    def list_retired(self):
        return [each.name for each in self.broker.client.crons() if each.retired_at is not None]

    def tq(self, *arguments):
        return json.loads(run(nullcontext(self.broker.client), *arguments, "--output", "json").stdout)


@pytest.fixture
def cluster():
    with memory_broker(start=datetime(2030, 1, 1, 0, 1, tzinfo=UTC)) as broker:
        yield Cluster(broker)


def replace(cluster, old, schedule, **code):
    for worker in old:
        worker.stop()
    return cluster.start(schedule, **code)


def roll(cluster, old, schedule, **code):
    for worker in old:
        new = cluster.start(schedule, **code)
        assert cluster.list_retired() in ([], ["new"])
        worker.stop()
    return new


def kill(cluster, old, schedule, **code):
    for worker in old:
        worker.kill()
    return cluster.start(schedule, **code)


each_deploy = pytest.mark.parametrize("deploy", [replace, roll, kill])
CHANGES = {
    "renamed": ({"schedule": "new"}, ["new"]),
    "deleted": ({"schedule": None}, []),
    "deleted with its task": ({"schedule": None, "tasks": ["mail"]}, []),
    "renamed with its task": ({"schedule": "new", "tasks": ["charge", "mail"]}, ["new"]),
}


@each_deploy
@pytest.mark.parametrize(("code", "runs"), CHANGES.values(), ids=CHANGES)
def test_deploy_retires_the_old_schedule(cluster, deploy, code, runs):
    deploy(cluster, [cluster.start("old"), cluster.start("old")], **code)
    assert (cluster.runs_in(1), cluster.list_retired()) == (runs, ["old"])


@each_deploy
def test_unchanged_schedule_catches_up_after_a_deploy(cluster, deploy):
    deploy(cluster, [cluster.start("old")], "old", tasks=["bill", "other"])
    assert (cluster.runs_in(1), cluster.list_retired()) == (["old"], [])


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("deploy", [replace, kill])
def test_rollback_resumes_without_catching_up_and_keeps_the_pause(cluster, deploy, is_paused):
    old = cluster.start("old")
    if is_paused:
        cluster.broker.client.pause_cron("old")
    new = deploy(cluster, [old], "new")
    assert cluster.runs_in(2) == ["new", "new"]
    deploy(cluster, [new], "old")
    assert (cluster.runs, cluster.list_retired()) == (["new", "new"], ["new"])
    assert cluster.runs_in(1) == ([] if is_paused else ["old"])


def test_aborted_deploy_retires_the_new_name(cluster):
    cluster.start("old")
    cluster.start("new").stop()
    assert (cluster.runs_in(1), cluster.list_retired()) == (["old"], ["new"])


def test_outage_retires_nothing(cluster):
    cluster.start("old").kill()
    cluster.broker.advance(2 * HOUR)
    assert cluster.list_retired() == []
    cluster.start("old")
    assert cluster.runs == ["old"]


@pytest.mark.parametrize("start_order", [("other", "own"), ("own", "other")], ids=" ".join)
@pytest.mark.parametrize("stop_order", [["own"], ["own", "other"], ["other", "own"]], ids=" ".join)
def test_pool_that_ran_alongside_retires_nothing(cluster, start_order, stop_order):
    workers = {pool: cluster.start("old" if pool == "own" else None, for_s=5) for pool in start_order}
    cluster.broker.advance(600)
    for pool in stop_order:
        workers[pool].stop()
    if "other" in stop_order:
        cluster.start(None)
    assert cluster.runs_in(1) == ["old"]


@pytest.mark.parametrize(
    "code", [{"queues": ["elsewhere"]}, {"tasks": ["unrelated"]}, {"tasks": ["mail", "unrelated"]}], ids=str
)
def test_other_queue_or_app_retires_nothing(cluster, code):
    replace(cluster, [cluster.start("old", tasks=["bill", "mail", "print"])], None, **code)
    assert cluster.list_retired() == []


@pytest.mark.parametrize("is_also_in_workers", [False, True])
def test_synced_and_manual_schedules_stay(cluster, is_also_in_workers):
    client, app = cluster.broker.client, cluster.build("synced")
    old = cluster.start("synced" if is_also_in_workers else None)
    client.set_cron_spec(CronSpec("manual", "0 * * * *", app.tasks["bill"].spec()))
    with client.register_worker(app.handlers.types, app.queues) as session:
        session.declare_crons(app.crons)
    replace(cluster, [old], None)
    assert cluster.runs_in(1) == ["manual", "synced"]


def test_leader_logs_the_retirement():
    with structlog.testing.capture_logs() as lines, memory_broker() as broker:
        cluster = Cluster(broker)
        replace(cluster, [cluster.start("old")], None)
        broker._runtime.broker(broker._runtime.leader()).tick()  # The simulation skips idle ticks.
    assert [line["name"] for line in lines if line["event"] == RETIRED_EVENT] == ["old"]


def test_retirement_is_shown_and_can_be_reverted(cluster):
    new = replace(cluster, [cluster.start("old")], None)
    assert "retired" in run(nullcontext(cluster.broker.client), "cron").stdout
    assert [row["state"] for row in cluster.tq("doctor")["findings"] if row["about"] == "schedule"] == ["note"]

    cluster.broker.client.resume_cron("old")
    replace(cluster, [new], None)
    assert cluster.runs_in(1) == ["old"]


@pytest.mark.parametrize(("count", "note_count"), [(3, 3), (4, 1), (30, 1)])
def test_doctor_reports_many_retired_schedules_in_one_note(cluster, count, note_count):
    app = cluster.build(None)
    for number in range(count):
        app.cron("@yearly", name=f"old-{number}")(app.tasks["bill"])
    old = cluster.broker.worker(app)
    cluster.broker.advance(120)
    replace(cluster, [old], None)
    assert len(cluster.list_retired()) == count
    assert [row["about"] for row in cluster.tq("doctor")["findings"]].count("schedule") == note_count


@pytest.mark.parametrize(("overlap", "peak"), [("skip", 1), ("queue", 1), ("cancel", 1), ("allow", 2)])
def test_recreated_schedule_knows_its_unfinished_run(cluster, overlap, peak):
    app, counts, client = App(), [0], cluster.broker.client

    @app.task(name="poll")
    async def poll() -> None:
        counts.append(counts[-1] + 1)
        try:
            await asyncio.sleep(100)
        finally:
            counts.append(counts[-1] - 1)

    cluster.broker.worker(app)
    spec = CronSpec("mailbox", "* * * * *", poll.spec(), overlap=overlap)
    client.set_cron_spec(spec)
    cluster.broker.advance(70)
    client.remove_cron(spec.name)
    assert client.set_cron_spec(spec).last_id is None
    cluster.broker.advance(200)
    assert (max(counts), counts.count(1) > 1) == (peak, True)
