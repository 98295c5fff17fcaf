"""The outbox of a Django project without ``TQ_OUTBOX``, on SQLite and a simulated broker that counts as a real one."""

import asyncio
from contextlib import suppress

import pytest
from django.conf import settings
from django.core.management import call_command
from django.core.management.base import SystemCheckError
from django.db import OperationalError, connection, connections, transaction
from django.db.models.signals import pre_migrate
from django.tasks import default_task_backend, signals, task
from django.test.utils import override_settings

from tests.unit.contrib.django_site import FILES, TASKS
from tests.unit.worker.jobs import create_attempt
from tq import Debounce, InvalidState, NotFound, Unique, group
from tq.contrib.django import app, delivery, direct_submissions, on_commit
from tq.contrib.django.models import OutboxRow
from tq.contrib.django.outbox_relay import DjangoDatabase
from tq.contrib.outbox.worker_relay import WorkerRelay, open_worker_relay
from tq.testing import cluster
from tq.worker.executors.threads import HandlerThread
from tq.worker.handlers import Handlers


@task()
def greet(number: int) -> None: ...


@app.task(name="default_outbox.note")
def note(number: int) -> None: ...


ROUTES = {
    "enqueue": (greet.enqueue, 1),
    "submit": (note.submit, 1),
    "asubmit": (lambda number: asyncio.run(note.asubmit(number)), 1),
    "on_commit": (on_commit(note).submit, 1),
    "submit_many": (lambda _: note.submit_many([(n,) for n in range(250)]), 250),
    "workflow": (lambda number: group([note.task(number), note.task(2)]).then(note.task(3)).submit(), 3),
}
routes = pytest.mark.parametrize(("submit", "count"), ROUTES.values(), ids=ROUTES)


@pytest.fixture
def database():
    with override_settings():
        del settings.TQ_OUTBOX
        yield
    connection.close()
    for file in FILES:
        file.unlink(missing_ok=True)


@pytest.fixture
def broker(database, monkeypatch):
    call_command("migrate", verbosity=0)
    monkeypatch.setattr(delivery, "_UNAVAILABLE_UNTIL_MS", {})
    monkeypatch.setattr(direct_submissions, "IN_FLIGHT_MS", 0)
    with cluster(1) as broker:
        assert default_task_backend.app is not None
        monkeypatch.setattr(type(default_task_backend.app), "client", broker.client)
        yield broker


def count_tasks(broker):
    return len(broker.client.list(limit=1000).tasks)


def relay():
    call_command("tq_outbox", "--once")


def commit_during_an_outage(broker, submit):
    node = broker.stop(broker.elect())
    result = transaction.atomic()(submit)(1)
    broker.restart(node)
    return result


@routes
def test_commit_sends_its_rows_and_a_rollback_sends_nothing(broker, submit, count):
    with suppress(KeyError), transaction.atomic():
        submit(1)
        raise KeyError
    with transaction.atomic():
        submit(1)
        assert (OutboxRow.objects.exists(), count_tasks(broker)) == (True, 0)
    assert (OutboxRow.objects.exists(), count_tasks(broker)) == (False, count)


@routes
def test_relay_sends_what_an_outage_has_left(broker, submit, count):
    commit_during_an_outage(broker, submit)
    assert {row.sent_ms for row in OutboxRow.objects.all()} == {None}
    relay()
    assert (OutboxRow.objects.exists(), count_tasks(broker)) == (False, count)


@routes
@pytest.mark.parametrize("hook", [relay, lambda: 1 / 0], ids=["relay is faster", "hooks are aborted"])
def test_task_exists_once_whoever_sends_it(broker, submit, count, hook):
    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(hook)
        submit(1)
    relay()
    assert (OutboxRow.objects.exists(), count_tasks(broker)) == (False, count)


def test_outage_delays_only_the_first_commit(broker):
    broker.stop(broker.elect())
    start = broker.now
    for number in range(5):
        transaction.atomic()(note.submit)(number)
    assert (broker.now - start).total_seconds() == pytest.approx(1, abs=0.2)


@pytest.mark.parametrize(
    "options",
    [lambda key: {"order_key": key}, lambda key: {"unique": key}, lambda key: {"unique": Debounce(key, 60)}],
    ids=["order", "unique", "debounce"],
)
def test_commit_never_overtakes_a_row_with_its_key(broker, options):
    commit_during_an_outage(broker, note.options(**options("a")).submit)
    delivery._UNAVAILABLE_UNTIL_MS.clear()
    for key in "ab":
        transaction.atomic()(note.options(**options(key)).submit)(2)
    assert (OutboxRow.objects.count(), count_tasks(broker)) == (2, 1)


def test_row_waits_for_room_in_its_queue(broker):
    broker.client.set_queue("default", max_length=1)
    transaction.atomic()(note.submit_many)([(1,), (2,)])
    assert ([row.sent_ms for row in OutboxRow.objects.all()], count_tasks(broker)) == ([None], 1)


@pytest.mark.parametrize(("age_ms", "has_work"), [(1_000, False), (60_000, True), (-60_000, True)])
def test_worker_leaves_a_new_row_to_its_writer(broker, monkeypatch, age_ms, has_work):
    with transaction.atomic():
        note.submit(1)
        relay = WorkerRelay(DjangoDatabase(), broker.client)
        now_ms = OutboxRow.objects.get().created_ms + age_ms
        monkeypatch.setattr(type(relay._clock), "wall_ms", lambda _: now_ms)
        assert relay._has_work() == has_work


def test_failing_transaction_discards_a_task_without_another_error(broker):
    with transaction.atomic():
        transaction.set_rollback(True)
        greet.enqueue(1)
    assert (OutboxRow.objects.exists(), count_tasks(broker)) == (False, 0)


def test_signal_follows_the_commit(broker):
    states = []

    def receiver(task_result, **_):
        states.append(greet.get_result(task_result.id).status)

    signals.task_enqueued.connect(receiver)
    transaction.atomic()(greet.enqueue)(1)
    assert states == ["READY"]


@pytest.mark.parametrize("is_off", [True, False], ids=["TQ_OUTBOX = None", "test broker"])
def test_table_is_not_needed(broker, is_off):
    connection.cursor().execute("DROP TABLE tq_outbox")
    with pytest.raises(OperationalError, match="migrate"):
        transaction.atomic()(greet.enqueue)(1)
    with override_settings(TQ_OUTBOX=None) if is_off else app.use(broker.client), transaction.atomic():
        greet.enqueue(1)
        note.submit(1)
        assert count_tasks(broker) == 0
    assert count_tasks(broker) == 2


def test_missing_table_fails_the_check_and_blocks_no_other_command(database):
    with pytest.raises(SystemCheckError, match=r"tq\.E002"):
        call_command("check")
    with override_settings(TQ_OUTBOX=None):
        call_command("check")
    options = {"brokers": "127.0.0.1:1", "enqueue_on_commit": False, "submit_on_commit": False}
    with override_settings(TASKS={"default": TASKS["default"] | {"OPTIONS": options}}):
        call_command("check")
    call_command("migrate", verbosity=0, skip_checks=False)
    call_command("check")


CANCELLATIONS = {
    "handle": lambda handle: handle.cancel(),
    "coroutine": lambda handle: asyncio.run(handle.acancel()),
    "ID": lambda handle: app.client.cancel(handle.id),
    "unique key": lambda _: app.client.cancel(Unique("key")),
    "workflow": lambda handle: app.client.cancel_workflow(handle.id),
    "saved ID": lambda handle: app.workflow(handle.id).cancel(),
}


@pytest.mark.parametrize("cancel", CANCELLATIONS.values(), ids=CANCELLATIONS)
@pytest.mark.parametrize("is_chain", [False, True])
def test_cancellation_does_not_miss_a_task_in_the_outbox(broker, cancel, is_chain):
    call = note.options(unique="key").task(1)
    handle = commit_during_an_outage(broker, lambda _: (call.then(note.task(2)) if is_chain else call).submit())
    with pytest.raises(InvalidState):
        cancel(handle)
    OutboxRow.objects.all().delete()
    with pytest.raises(NotFound):
        cancel(handle)


def test_cancellation_reaches_a_task_that_is_relayed_during_the_search(broker, monkeypatch):
    handle = commit_during_an_outage(broker, note.submit)
    monkeypatch.setattr("tq.contrib.django.default_outbox._list_targets", lambda *_: relay() or ())
    assert handle.cancel() == "cancelled"


@pytest.mark.parametrize("has_table", [False, True])
def test_data_migration_can_submit_before_the_table_exists(broker, has_table):
    @transaction.atomic
    def backfill(sender, **_):
        if sender.label == OutboxRow._meta.app_label:
            greet.enqueue(1)
            assert not has_table or OutboxRow.objects.exists()

    if not has_table:
        call_command("migrate", OutboxRow._meta.app_label, "zero", verbosity=0)
    pre_migrate.connect(backfill)
    try:
        call_command("migrate", verbosity=0)
    finally:
        pre_migrate.disconnect(backfill)
    assert count_tasks(broker) == 1


@pytest.mark.parametrize(("option", "rows_left"), [(None, 0), ("", None)], ids=["default", "--outbox"])
def test_burst_needs_the_table_only_if_the_relay_is_requested(database, option, rows_left):
    with cluster(1):
        sender = open_worker_relay(option, default_task_backend.app, {"brokers": None})
        check = sender.check_emptied()
        sender._tick(needs_tables=False)
        sender.close()
    assert check.rows_left == rows_left


def test_thread_that_ends_after_a_failure_closes_its_connection(database):
    used, handlers = [], Handlers()

    def fail(payload, context):
        used.append(connections["default"])
        connection.ensure_connection()
        raise KeyError

    handlers.register("t", fail)
    thread = HandlerThread("handler", lambda *_: None, lambda _: None)
    thread.inbox.put(create_attempt(handlers, "t", b"", 1))
    thread.start()
    thread.join()
    assert used[0].connection is None
