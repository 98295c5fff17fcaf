"""What happens to an app's schedules when its code changes."""

import asyncio
import json
import sys
from contextlib import nullcontext
from datetime import UTC, datetime
from types import ModuleType

import pytest
import structlog

from tests.unit.cli.fake import run
from tq import App, CronSpec, current
from tq.broker.handlers import workers
from tq.broker.leader.services.log_dropped_work import RETIRED_EVENT
from tq.testing import memory_broker

HOUR = 3_600


class Cluster:
    """A broker for versions of an app whose task ``bill`` can have an hourly schedule."""

    def __init__(self, broker):
        self.broker, self.runs = broker, []

    def build(self, schedule, tasks=("bill", "mail"), expression="0 * * * *", app_name=None, **options):
        app = App(name=app_name)
        for name in tasks:
            app.task(name=name)(lambda: self.runs.append(current().headers["tq-cron"]))
        if schedule is not None:
            app.cron(expression, name=schedule, **options)(app.tasks[tasks[0]])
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

    def list_findings(self, about="schedule"):
        return [row["state"] for row in self.tq("doctor")["findings"] if row["about"] == about]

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


RIVALS = {
    "same times": ({"tasks": ["charge", "mail"]}, 1, 3),
    "same task": ({"expression": "30 * * * *"}, 0, 4),
    "other task and times": ({"tasks": ["charge", "mail"], "expression": "30 * * * *"}, 0, 4),
    "has not run": ({"tasks": ["charge", "mail"], "expression": "@yearly"}, 4, 0),
}


@pytest.mark.parametrize(("rival", "caught_up", "missed"), RIVALS.values(), ids=RIVALS)
def test_rollback_catches_up_on_each_run_or_reports_it(cluster, rival, caught_up, missed):
    options = {"misfire": "all", "overlap": "allow"}
    new = replace(cluster, [cluster.start("old", **options)], "new", **rival)
    cluster.runs_in(3)
    new.stop()
    cluster.broker.client.pause_cron("new")
    cluster.runs_in(1)
    cluster.start("old", **options)
    assert (cluster.runs.count("old"), cluster.broker.client.get_cron("old").missed) == (caught_up, missed)
    assert cluster.list_findings("covered runs") == (["note"] if missed else [])
    assert cluster.runs_in(1) == ["old"]


RENAMES = {
    "schedule": ("new", {}, False),
    "task": ("old", {"tasks": ["charge", "mail"]}, False),
    "schedule and task": ("new", {"tasks": ["charge", "mail"]}, True),
    "schedule with an option": ("new", {"overlap": "queue"}, True),
    "other times": ("new", {"tasks": ["charge", "mail"], "expression": "@yearly"}, False),
    "other app": ("new", {"tasks": ["charge", "mail"], "app_name": "blog"}, False),
}


@pytest.mark.parametrize(("name", "code", "runs_twice"), RENAMES.values(), ids=RENAMES)
def test_rename_that_runs_twice_fails_replay_and_doctor(cluster, monkeypatch, name, code, runs_twice):
    code = {"app_name": "shop", **code}
    cluster.start("old", app_name="shop")
    monkeypatch.setitem(sys.modules, "next_release", module := ModuleType("next_release"))
    module.app = cluster.build(name, **code)
    result = run(nullcontext(cluster.broker.client), "replay", "next_release")
    assert (result.exit_code, "name='old'" in result.stdout) == (runs_twice, runs_twice)
    cluster.start(name, **code)
    assert cluster.list_findings("double runs") == ["wrong"] * runs_twice
    assert len(cluster.runs_in(1)) == (2 if runs_twice or code["app_name"] == "blog" else 1)


def test_replay_accepts_the_successor_of_a_schedule_that_has_ended(cluster, monkeypatch):
    cluster.start("old", app_name="shop", end=datetime(2030, 1, 1, 1, 1, tzinfo=UTC), for_s=HOUR)
    monkeypatch.setitem(sys.modules, "next_release", module := ModuleType("next_release"))
    module.app = cluster.build("new", app_name="shop")
    assert run(nullcontext(cluster.broker.client), "replay", "next_release").exit_code == 0


@pytest.mark.parametrize("ending", ["stop", "kill"])
@pytest.mark.parametrize("schedule", ["old", None], ids=["renamed", "added"])
def test_aborted_deploy_retires_the_new_name(cluster, schedule, ending):
    cluster.start(schedule, for_s=5)
    getattr(cluster.start("new", for_s=600), ending)()
    assert (cluster.runs_in(1), cluster.list_retired()) == ([schedule] if schedule else [], ["new"])


def test_schedule_that_is_being_renamed_runs_once(cluster):
    for schedule in ("old", "new"):
        cluster.start(schedule)
    assert len(cluster.runs_in(2)) == 2


def test_equal_schedules_of_two_apps_both_run(cluster):
    for schedule in ("shop", "blog"):
        cluster.start(schedule, app_name=schedule)
    assert cluster.runs_in(1) == ["blog", "shop"]


@pytest.mark.parametrize("other_name", ["second", "first"])
def test_a_pool_without_a_name_skips_no_run_of_another_pool(cluster, monkeypatch, other_name):
    monkeypatch.setattr(workers, "NAMED_APPS_FORMAT", 255)  # The leader then stores no name, as for a worker of 0.15.0.
    cluster.start("one", app_name="first")
    cluster.start("two", app_name=other_name)
    assert cluster.runs_in(1) == ["one", "two"]


def test_a_connected_pool_states_its_name_once_the_log_format_has_names(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(workers, "NAMED_APPS_FORMAT", 255)
        billing = cluster.start("billing", app_name="billing", for_s=5)
        cluster.start(None, app_name="mailer", for_s=5)
        assert cluster.broker.client.get_cron("billing").app == ""
    cluster.broker.advance(30)
    billing.stop()
    cluster.broker.advance(5)
    assert (cluster.broker.client.get_cron("billing").app, cluster.list_retired()) == ("billing", [])


def test_returning_schedule_catches_up(cluster):
    cluster.start(None)
    cluster.start("old").stop()
    assert cluster.runs_in(1) == []
    cluster.start("old")
    assert cluster.runs == ["old"]


def test_schedule_of_a_renamed_app_fails_the_doctor(cluster):
    replace(cluster, [cluster.start("old")], None, app_name="renamed")
    assert (cluster.list_retired(), cluster.list_findings()) == ([], ["wrong"])


def test_outage_retires_nothing(cluster):
    cluster.start("old").kill()
    cluster.broker.advance(2 * HOUR)
    assert cluster.list_retired() == []
    cluster.start("old")
    assert cluster.runs == ["old"]


@pytest.mark.parametrize("start_order", [("other", "own"), ("own", "other")], ids=" ".join)
@pytest.mark.parametrize("stop_order", [["own"], ["own", "other"], ["other", "own"]], ids=" ".join)
def test_pool_with_another_name_retires_nothing(cluster, start_order, stop_order):
    workers = {pool: cluster.start("old" if pool == "own" else None, for_s=5, app_name=pool) for pool in start_order}
    cluster.broker.advance(600)
    for pool in stop_order:
        workers[pool].stop()
    if "other" in stop_order:
        cluster.start(None, app_name="other")
    assert cluster.runs_in(1) == ["old"]


@pytest.mark.parametrize(
    "code", [{"queues": ["elsewhere"]}, {"tasks": ["unrelated"]}, {"tasks": ["mail"], "app_name": "other"}], ids=str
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
    assert (cluster.runs_in(1), cluster.list_findings()) == (["manual", "synced"], [])


def test_leader_logs_the_retirement():
    with structlog.testing.capture_logs() as lines, memory_broker() as broker:
        cluster = Cluster(broker)
        replace(cluster, [cluster.start("old")], None)
        broker._runtime.broker(broker._runtime.leader()).tick()  # The simulation skips idle ticks.
    assert [line["name"] for line in lines if line["event"] == RETIRED_EVENT] == ["old"]


def test_retirement_is_shown_and_can_be_reverted(cluster):
    new = replace(cluster, [cluster.start("old")], None)
    assert "retired" in run(nullcontext(cluster.broker.client), "cron").stdout
    assert cluster.list_findings() == ["wrong"]
    cluster.broker.advance(24 * HOUR)
    assert cluster.list_findings() == ["note"]

    cluster.broker.client.resume_cron("old")
    replace(cluster, [new], None)
    assert cluster.runs_in(1) == ["old"]


@pytest.mark.parametrize("count", [3, 30])
def test_doctor_reports_all_retired_schedules_in_one_finding(cluster, count):
    app = cluster.build(None)
    for number in range(count):
        app.cron("@yearly", name=f"old-{number}")(app.tasks["bill"])
    old = cluster.broker.worker(app)
    cluster.broker.advance(120)
    replace(cluster, [old], None)
    assert len(cluster.list_retired()) == count
    assert cluster.list_findings() == ["wrong"]


@pytest.mark.parametrize(("app_name", "is_paused", "code"), [("shop", False, 0), ("shop", True, 1), ("blog", True, 0)])
def test_replay_lists_the_schedules_that_the_code_drops(cluster, monkeypatch, app_name, is_paused, code):
    cluster.start("old", app_name=app_name)
    if is_paused:
        cluster.broker.client.pause_cron("old")
    monkeypatch.setitem(sys.modules, "next_release", module := ModuleType("next_release"))
    module.app = cluster.build("new", app_name="shop")
    result = run(nullcontext(cluster.broker.client), "replay", "next_release", "--output", "json")
    dropped = [{"name": "old", "is_paused": is_paused, "runs_alongside": None}] if app_name == "shop" else []
    assert (result.exit_code, json.loads(result.stdout)["dropped_schedules"]) == (code, dropped)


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
