"""``Unique(overlap="cancel")`` in applications."""

import sqlite3
from contextlib import closing
from uuid import UUID

import pytest

from tq import App, Conflict, Fatal, InvalidRequest, Retry, TaskCancelled, Unique, Unsupported, group, sleep, step
from tq.contrib.outbox import Relay, create_tables, outbox
from tq.statemachine import format_version
from tq.statemachine.commands import admin
from tq.testing import memory_broker

NEWEST = Unique("doc", overlap="cancel")


class Documents:
    """A saga whose compensation is slow, with a ``finally`` block and a hook."""

    def __init__(self):
        self.app, self.log = app, log = App(), []

        @step(name="note")
        def note(text: str) -> None:
            log.append(text)

        @app.durable_task(name="release")
        def release(version: int) -> None:
            sleep(100)
            note(f"release {version}")

        @step(name="reserve", undo=release)
        def reserve(version: int) -> None:
            log.append(f"reserve {version}")

        @app.durable_task(name="ingest", unique=lambda version: NEWEST)
        def ingest(version: int) -> int:
            reserve(version)
            try:
                sleep(60)
            finally:
                note(f"close {version}")
            return version

        self.ingest, self.cancelled = ingest, []

        @app.on_finished(ingest, states=["cancelled"], queue="default", name="hook")
        def on_cancelled(task, version: int) -> None:
            self.cancelled.append(version)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def test_newest_waits_for_the_cleanup_and_every_hook_runs(broker):
    documents = Documents()
    broker.run(documents.app)
    first = documents.ingest.submit(1)
    broker.advance(10)
    second = documents.ingest.submit(2)
    broker.advance(10)
    third = documents.ingest.submit(3)
    assert third.explain().facts["predecessor"] == first.id
    assert f"the newer task {UUID(second.id).hex} has replaced it" in first.explain().why
    assert f"the newer task {UUID(third.id).hex} has replaced it" in second.explain().why
    assert third.result(timeout=300) == 3
    assert documents.log == ["reserve 1", "close 1", "release 1", "reserve 3", "close 3"]
    assert sorted(documents.cancelled) == [1, 2]
    with pytest.raises(TaskCancelled):
        first.result()


@pytest.mark.parametrize("order_key", [None, "stock"])
@pytest.mark.parametrize("seconds", [10, 150], ids=["waiting", "started"])
@pytest.mark.parametrize("rival", ["submission", "compensation"])
def test_compensation_that_holds_the_key_is_not_cancelled(broker, rival, seconds, order_key):
    app, done = App(), []
    note = step(name="note")(lambda text: done.append(text))

    @app.durable_task(name="restock", unique=NEWEST, order_key=order_key)
    def restock(name: str) -> None:
        sleep(100)
        note(name)

    reserve = step(name="reserve", undo=restock)(lambda name: None)
    charge = step(name="charge", undo=app.durable_task(name="refund")(lambda: sleep(100)))(lambda: None)

    @app.durable_task(name="order", wait_for_cleanup=False)
    def order(name: str) -> None:
        reserve(name)
        charge()
        raise Fatal("declined")

    broker.run(app)
    order.submit("first")
    broker.advance(seconds)
    (restock if rival == "submission" else order).submit("second")
    broker.advance(600)
    assert sorted(done) == ["first", "second"]
    earlier, later = sorted(broker.client.list_all(type="restock"), key=lambda task: task.ended_at)
    if seconds == 150 or (rival == "submission" and order_key is None):
        assert (done[0], later.ended_at - earlier.ended_at > 99) == ("first", True)


@pytest.mark.parametrize("route", ["child", "member", "grandchild", "replaced", "chain", "returned", "returned chain"])
def test_task_that_a_compensation_awaits_is_not_cancelled(broker, route):
    app, done = App(), []
    note = step(name="note")(lambda text: done.append(text))

    @app.durable_task(name="restock", unique=NEWEST)
    def restock(name: str) -> None:
        sleep(100)
        note(name)

    middle = app.durable_task(name="middle")(lambda: restock.task("undo").result())
    refund = app.task(name="refund")(lambda _restocked: None)

    @app.durable_task(name="release")
    def release():
        if route == "replaced":
            restock.submit("outdated")
        call = middle.task() if route == "grandchild" else restock.task("undo")
        call = call.then(refund) if route.endswith("chain") else group([call]) if route == "member" else call
        return call if route.startswith("returned") else call.result()

    reserve = step(name="reserve", undo=release)(lambda: None)

    @app.durable_task(name="order")
    def order() -> None:
        reserve()
        raise Fatal("declined")

    broker.run(app)
    saga = order.submit()
    broker.advance(10)
    restock.submit("newer")
    broker.advance(150)
    assert done == ["undo"]
    broker.advance(100)
    assert (done, saga.explain().facts["cleanup"]) == (["undo", "newer"], "complete")


@pytest.mark.parametrize("kind", ["task", "durable_task"])
@pytest.mark.parametrize("owner", [None, "acme"])
def test_task_that_a_compensation_submits_in_a_step_is_not_cancelled(broker, kind, owner):
    app, done = App(), []
    note = step(name="note")(lambda text: done.append(text))

    @app.durable_task(name="restock", unique=NEWEST)
    def restock(name: str) -> None:
        sleep(100)
        note(name)

    def request() -> str:
        return restock.submit("undo").id

    body = request if kind == "task" else step(name="request")(request)
    reserve = step(name="reserve", undo=getattr(app, kind)(name="release")(lambda: body()))(lambda: None)

    @app.durable_task(name="order", owner=owner)
    def order() -> None:
        reserve()
        raise Fatal("declined")

    broker.run(app)
    order.submit()
    broker.advance(10)
    restock.submit("outdated")
    restock.submit("newer")
    broker.advance(150)
    assert done == ["undo"]
    broker.advance(100)
    assert done == ["undo", "newer"]


def test_replayed_submission_does_not_cancel_its_successor(broker):
    documents, runs = Documents(), []

    @documents.app.durable_task(name="upload")
    def upload() -> None:
        runs.append(documents.ingest.submit(1).id)
        sleep(150)

    broker.run(documents.app)
    parent = upload.submit()
    broker.advance(10)
    newer = documents.ingest.submit(2)
    parent.result(timeout=300)
    assert (newer.result(timeout=300), len(runs), len(set(runs))) == (2, 2, 1)


def test_outbox_rows_supersede_in_order(broker, tmp_path):
    documents, url = Documents(), f"sqlite:///{tmp_path}/app.db"
    broker.run(documents.app)
    create_tables(url)
    documents.ingest.submit(0)
    with closing(sqlite3.connect(tmp_path / "app.db")) as connection:
        connection.execute("BEGIN")
        with connection, outbox(connection):
            handles = [documents.ingest.submit(version) for version in (1, 2, 3)]
    assert Relay(url, documents.app).send() == 3
    assert handles[-1].result(timeout=300) == 3
    assert sorted(documents.cancelled) == [0, 1, 2]


def test_declared_policy_applies_to_clients_without_the_app(broker):
    app = App()
    app.task(name="sync", unique=NEWEST)(lambda: None)
    broker.run(app)
    client = broker.client
    old, new = (client.submit("sync", b"{}", content_type="application/json", delay=60) for _ in range(2))
    assert client.submit("sync", b"{}", content_type="application/json", delay=60, id=old.id).outcome == "duplicate"
    assert [client.get(each.id).state for each in (old, new)] == ["cancelled", "scheduled"]


def test_superseded_task_takes_its_returned_workflow_along(broker):
    app, done = App(), []
    part = app.task(name="part", delay=60)(lambda version: done.append(version))
    start = app.task(name="start", unique=NEWEST)(lambda version: group([part.task(version), part.task(version)]))
    broker.run(app)
    start.submit(1)
    broker.advance(10)
    start.submit(2).result(timeout=300)
    assert done == [2, 2]


@pytest.mark.parametrize("kind", ["task", "durable_task"])
def test_task_cannot_return_or_await_its_own_replacement(broker, kind):
    app = App()

    @getattr(app, kind)(name="again", unique=NEWEST, retry=Retry(max_attempts=1))
    def again():
        if kind == "task":
            return again.task()
        with pytest.raises(Conflict, match="continue_as_new"):
            again.submit()
        return None

    broker.run(app)
    handle = again.submit()
    broker.advance(10)
    status = broker.client.get(handle.id)
    assert status.state == ("dead" if kind == "task" else "completed")
    assert kind != "task" or "continue_as_new" in status.error[1]


@pytest.mark.parametrize(
    "fields", [{"overlap": "replace"}, {"overlap": "cancel", "seconds": 5}, {"overlap": "cancel", "during": "pending"}]
)
def test_invalid_policy_is_rejected(broker, fields):
    with pytest.raises(InvalidRequest, match=r"unique\.overlap"):
        broker.client.submit("sync", unique=Unique("doc", **fields))


@pytest.mark.no_keys(reason="the fixture creates its keys in the newest format")
def test_format_14_is_reported_before_any_effect(monkeypatch):
    monkeypatch.setattr(format_version, "FORMATS", range(1, 15))
    monkeypatch.setattr(admin, "FORMAT", 14)
    with memory_broker() as broker:
        client = broker.client
        holder = client.submit("sync", unique="doc")
        with pytest.raises(Unsupported, match="Upgrade all nodes"):
            client.submit("sync", unique=NEWEST)
        with pytest.raises(Unsupported, match="Upgrade all nodes"):
            client.set_cron("nightly", "0 0 * * *", "sync", unique=NEWEST)
        app = App()
        child = app.task(name="child", unique=lambda: NEWEST)(lambda: None)
        parent = app.durable_task(name="parent")(lambda: child.submit().id)
        broker.run(app)
        paused = parent.submit()
        broker.advance(10)
        assert (paused.status().reason, client.get(holder.id).state) == ("diverged", "pending")


@pytest.mark.parametrize("newest", ["completed", "dead", "purged"])
@pytest.mark.parametrize("is_cleaning_up", [False, True])
def test_bulk_retry_leaves_a_failed_task_that_a_newer_one_has_replaced(broker, newest, is_cleaning_up):
    app, saved, failing = App(), [], {1, 2} if newest == "dead" else {1}

    @step(name="save")
    def save(version: int) -> None:
        saved.append(version)

    @app.durable_task(name="ingest", unique=lambda version: NEWEST)
    def ingest(version: int) -> None:
        if is_cleaning_up and version == 1:
            try:
                raise Fatal("down")
            finally:
                sleep(100)
        if version in failing:
            raise Fatal("down")
        save(version)

    broker.run(app)
    old = ingest.options(deadline=50).submit(1)
    broker.advance(60)
    new = ingest.submit(2)
    broker.advance(600)
    if newest == "purged":
        broker.client.purge_many([new.id])
    failing.clear()
    broker.client.retry_where(state="dead")
    broker.advance(600)
    assert (saved, old.status().state) == ([2], "dead")
    assert UUID(new.id).hex in old.explain().why
