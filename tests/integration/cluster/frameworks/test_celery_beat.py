"""Beat keeps the cluster's schedules equal to its entries, whichever API key it has."""

import pytest
from celery import Celery

from tests.integration.cluster.processes import TQ_COMMAND, eventually
from tq import Client
from tq.contrib.celery_transport import beat


@pytest.fixture
def node(sandbox):
    node = sandbox.broker()
    node.start_ready()
    return node


@pytest.fixture
def admin(node):
    with Client(node.address) as client:
        yield client


def start_beat(node, key, entries, name="shop"):
    app = Celery(name, broker=f"tq://:{key}@{node.address}" if key else f"tq://{node.address}", set_as_current=False)
    app.conf.result_expires = None  # Celery would add an entry that deletes expired results.
    app.conf.beat_schedule = {entry: {"task": task, "schedule": 3600} for entry, task in entries.items()}
    return beat.Scheduler(app)


def tick(*schedulers):
    for scheduler in schedulers:
        scheduler._next_check_s = 0
        assert scheduler.tick() <= beat.CLUSTER_CHECK_S


def list_schedules(client):
    return {cron.name: cron.type for cron in client.crons()}


def start_earlier_release(*arguments):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(beat, "with_owner", lambda task, _owner: task)
        patch.setattr(beat.Scheduler, "_remove_obsolete", lambda *_arguments: None)
        start_beat(*arguments)


def test_deploy_replaces_only_the_apps_own_entries(node, admin, caplog):
    first, second = (admin.create_key(name, "operator").key for name in ("first", "second"))
    start_earlier_release(node, first, {"leftover": "f", "adopted": "g"})
    start_earlier_release(node, None, {"keyless": "h"})
    start_beat(node, None, {})
    start_beat(node, first, {"deleted": "a", "renamed": "b", "changed": "c", "adopted": "g"})
    start_beat(node, first, {"other-app": "d"}, name="blog")
    admin.set_cron("manual", "@daily", "e", b"[" * 50_000)
    caplog.clear()
    entries = {"new-name": "b", "changed": "x", "adopted": "g"}
    kept = {"other-app": "d", "manual": "e", "leftover": "f"}

    assert start_beat(node, second, entries).schedule == {}

    assert list_schedules(admin) == entries | kept
    (warning,) = [message for message in caplog.messages if "tq cron remove" in message]
    assert [name for name in entries | kept if name in warning] == ["leftover"]


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["new", "upgraded"])
def test_beats_of_one_app_keep_each_others_entries(node, admin, is_upgraded):
    key = admin.create_key("beat", "operator").key
    common = {"celery.backend_cleanup": "cleanup"}
    first, second = {"eu": "a", "deleted": "b", **common}, {"us": "a", **common}
    if is_upgraded:
        start_earlier_release(node, key, first)
        start_earlier_release(node, key, second)
    else:
        tick(start_beat(node, key, first), start_beat(node, key, second))
    for entries in (second, first, second):
        start_beat(node, key, entries)
        assert list_schedules(admin).keys() == {"eu", "deleted", "us", *common}
    start_beat(node, key, {"eu": "a", **common})
    assert list_schedules(admin).keys() == {"eu", "us", *common}


@pytest.mark.parametrize("entries", [{}, {"renamed": "a"}])
def test_deploy_can_replace_every_entry(node, admin, entries):
    key = admin.create_key("beat", "operator").key
    start_beat(node, key, {"only": "a"})
    tick(start_beat(node, key, entries))
    assert list_schedules(admin) == entries


def test_old_beat_does_not_restore_an_entry_during_an_overlapping_deploy(node, admin):
    key = admin.create_key("beat", "operator").key
    tick(*(start_beat(node, key, {name: "a", "shared": "b"}) for name in ("deleted", "added")))
    assert list_schedules(admin).keys() == {"added", "shared"}


def test_narrowed_key_does_not_silently_run_entries_twice(node, admin, caplog):
    start_beat(node, admin.create_key("wide", "operator").key, {"kept": "a", "deleted": "b"})
    reader = admin.create_key("reader", "app,viewer").key
    assert start_beat(node, reader, {"kept": "a", "new": "c"}).schedule.keys() == {"new"}
    assert "cannot remove the obsolete schedule deleted" in caplog.text
    caplog.clear()
    start_beat(node, admin.create_key("blind", "app,scheduler", queues=["celery*"]).key, {"kept": "a"})
    assert "it now runs twice" in caplog.text


def test_entries_are_registered_again_after_a_restore(sandbox, node, admin):
    def run(*arguments):
        process = sandbox.process(arguments[0], [*TQ_COMMAND, *arguments])
        process.start()
        assert process.wait(120) == 0, process.tail()

    def has_registered():
        tick(scheduler)
        return list_schedules(admin) == {"new": "b"}

    key = admin.create_key("beat", "operator").key
    start_beat(node, key, {"old": "a"})
    run("backup", "tq.backup", "--brokers", node.address)
    scheduler = start_beat(node, key, {"new": "b"})
    admin.remove_cron("new")
    assert not has_registered(), "an operator's removal lasts while the cluster stays the same"
    node.stop()
    tick(scheduler)
    node.data.rename(sandbox.folder / "lost")
    run("restore", "tq.backup", "--config", "broker.toml")
    node.start_ready()
    eventually("beat has registered its entries", has_registered, node)
