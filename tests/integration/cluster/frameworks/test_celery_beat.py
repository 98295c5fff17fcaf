"""Beat keeps the cluster's schedules equal to its entries, whichever API key it has."""

from types import SimpleNamespace

import pytest
from celery import Celery, Task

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


@pytest.mark.parametrize(
    ("new_entries", "is_restored"),
    [
        ({"x": "a", "y": "b"}, False),
        ({"x": "b", "y": "a", "added": "c"}, False),
        ({"x": "a", "y": "other task"}, True),
        ({"x": "a"}, True),
    ],
)
def test_old_beat_restores_its_entries_unless_all_were_renamed(node, admin, new_entries, is_restored):
    key, old_entries = admin.create_key("beat", "operator").key, {"first": "a", "second": "b"}
    tick(start_beat(node, key, old_entries), start_beat(node, key, new_entries))
    assert list_schedules(admin) == new_entries | (old_entries if is_restored else {})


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


def create_locking_base(module, locks):
    """Return a base class with the interfaces of celery-once and celery-singleton, as if ``module`` defined it."""

    class Locking(Task):
        __module__ = module
        once_backend = SimpleNamespace(clear_lock=locks.discard)

        def get_key(self, args, kwargs):
            return self.name, *args

        def release_lock(self, args, kwargs):
            locks.discard(self.get_key(args, kwargs))

        def apply_async(self, args, kwargs, **options):
            if (key := self.get_key(args, kwargs)) not in locks:
                locks.add(key)
                super().apply_async(args, kwargs, **options)

    return type("OwnSubclass", (Locking,), {})


def start_beat_with_base(node, base):
    def run(region):
        pass

    app = Celery("shop", broker=f"tq://{node.address}", set_as_current=False)
    app.task(run, name="sync", base=base, shared=False)
    app.task(run, name="plain", shared=False)
    app.conf.result_expires = None
    app.conf.beat_schedule = {name: {"task": name, "schedule": 3600, "args": ["eu"]} for name in ("sync", "plain")}
    return beat.Scheduler(app)


@pytest.mark.parametrize("module", ["celery_once.tasks", "celery_singleton.singleton"])
def test_entry_whose_task_takes_a_lock_moves_back_to_beat(node, admin, module):
    locks = set()
    base = create_locking_base(module, locks)
    with pytest.MonkeyPatch.context() as patch:  # An earlier release, which recorded no owner.
        patch.setattr(beat, "takes_lock", lambda _task: False)
        patch.setattr(beat, "with_owner", lambda task, _owner: task)
        start_beat_with_base(node, base)
    assert (list_schedules(admin).keys(), locks) == ({"sync", "plain"}, {("sync", "eu")})

    scheduler = start_beat_with_base(node, base)
    assert (list_schedules(admin).keys(), scheduler.schedule.keys(), locks) == ({"plain"}, {"sync"}, set())

    for _ in range(2):  # A restart must not release the lock of the queued run.
        scheduler = start_beat_with_base(node, base)
        scheduler.apply_async(scheduler.schedule["sync"])
    assert len(admin.list(type="sync").tasks) == 1


def test_other_override_of_apply_async_gets_a_warning(node, admin, caplog):
    assert start_beat_with_base(node, create_locking_base("shop.tasks", set())).schedule == {}
    assert list_schedules(admin).keys() == {"sync", "plain"}
    (warning,) = [message for message in caplog.messages if "apply_async" in message]
    assert "sync" in warning
