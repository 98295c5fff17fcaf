"""The filter ``owner``, ``Client.erase`` and ``tq erase``."""

import asyncio
import json
import sqlite3
from contextlib import closing
from uuid import UUID

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq import (
    App,
    Erasure,
    Fatal,
    Finished,
    InvalidRequest,
    InvalidState,
    PermissionDenied,
    Retry,
    TaskFailed,
    Unsupported,
    WaitTimeout,
    group,
    sleep,
    step,
)
from tq.client.operations.outbox import report_outbox
from tq.client.sync_client import client_method
from tq.contrib.outbox import Relay, create_tables, outbox
from tq.model.enums import Feature
from tq.statemachine import format_version
from tq.statemachine.commands import admin
from tq.testing import memory_broker

DAY = 86_400


@pytest.fixture
def app():
    return App(task_defaults={"retry": Retry(max_attempts=1)})


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def remaining(broker, error=InvalidState, **options):
    with pytest.raises(error) as caught:
        broker.client.erase("acme", **options)
    rows = caught.value.detail["remaining"]
    assert {row["id"] for row in rows if row["kind"] == "task"} == {t.id for t in broker.client.list_all(owner="acme")}
    return sorted((row["type"], row["cause"]) for row in rows)


@pytest.mark.parametrize("owner", ["acme", 7, 0, UUID(int=1), "a b:ü"])
def test_owner_is_a_filter(broker, owner):
    client = broker.client
    for each in (owner, "other", None):
        client.submit("work", b"{}", owner=each)
    assert len(client.list(owner=owner).tasks) == client.dry_run("cancel", owner=owner).count == 1
    assert client.cancel_where(owner=owner).filter == {"owner": str(owner)}
    assert client.erase(owner) == Erasure(str(owner), purged=1)
    assert [task.state for task in client.list_all()] == ["pending"] * 2


@pytest.mark.parametrize("owner", [None, "", " acme", "x" * 200, 1.5, ["acme"]])
def test_invalid_owner_erases_nothing(broker, owner):
    broker.client.submit("work", b"{}", owner="acme")
    with pytest.raises(InvalidRequest, match="owner"):
        broker.client.erase(owner)
    assert [task.state for task in broker.client.list_all()] == ["pending"]


def test_owner_is_combined_with_a_tag(broker):
    client = broker.client
    ids = [client.submit("work", owner=owner, tags=[tag]).id for owner in ("acme", "bolt") for tag in ("mail", "sms")]
    client.submit("work", owner="acme", tags=["mail", "tq-cleanup"])
    job = client.cancel_where(owner="acme", tag="mail")
    assert (job.done, job.spared, job.filter) == (1, 1, {"owner": "acme", "tag": "mail"})
    assert [task.id for task in client.list_all(owner="acme", tag="mail", state="cancelled")] == ids[:1]


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("fails", [True, False])
def test_erasure_runs_cleanups_and_leaves_other_owners(app, broker, waits, fails):
    calls, review = [], app.promise("review", bool)
    receipt = app.task(name="receipt", delay=20)(lambda: calls.append("receipt"))
    part = app.task(name="part")(lambda: None)

    @app.task(name="refund")
    def refund() -> None:
        calls.append("refund")
        receipt.submit()

    charge = step(name="charge", undo=refund)(lambda: None)

    @app.durable_task(name="order", owner=lambda customer: customer, wait_for_cleanup=waits)
    def order(customer: str) -> None:
        charge()
        group(part.task(), part.task()).result()
        if fails and customer == "acme":
            raise RuntimeError
        review.task("ok?", key=customer).result()

    @app.on_finished(order, queue="hooks")
    def notify(task: Finished[None]) -> None:
        calls.append("hook")

    broker.run(app)
    broker.advance(1)
    for customer in ("acme", "globex"):
        order.submit(customer)
        broker.client.set_cron(customer, "@yearly", "part", b"{}", owner=customer)
    broker.advance(5)
    others = [(task.id, task.state) for task in broker.client.list_all(owner="globex")]
    assert broker.client.erase("acme").schedules == 1
    assert sorted(calls) == ["hook", "receipt", "refund"]
    broker.advance(3600)
    assert [(task.id, task.state) for task in broker.client.list_all()] == others
    assert [schedule.name for schedule in broker.client.crons()] == ["globex"]
    assert broker.client.erase("acme") == Erasure("acme")


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("failure", ["dead", "expired"])
def test_failed_refund_stays_and_can_be_retried(app, broker, waits, failure):
    refunds, is_down = [], True
    release = app.task(name="release")(lambda: None)

    @app.task(name="refund", queue="bank", expires_in=30)
    def refund() -> None:
        if is_down:
            raise Fatal("down")
        refunds.append(1)

    charge, reserve = step(name="charge", undo=refund)(lambda: None), step(name="reserve", undo=release)(lambda: None)

    @app.durable_task(name="order", owner="acme", wait_for_cleanup=waits)
    def order() -> None:
        charge()
        reserve()
        sleep(DAY)

    broker.run(app)
    order.submit()
    broker.client.submit("unrelated", b"{}", owner="acme")
    broker.advance(1)
    if failure == "expired":
        broker.client.pause("bank")
    for _ in range(2):
        assert remaining(broker) == [("order", "failed_cleanup"), ("refund", "failed_cleanup"), ("release", "needed")]
    is_down = False
    broker.client.resume("bank")
    assert broker.client.retry_where(owner="acme", state=failure).done == 1
    assert (broker.client.erase("acme").purged, refunds) == (3, [1])


@pytest.mark.parametrize("kind", ["step", "child", "hook"])
def test_other_failed_cleanups_stay_until_they_are_purged(app, broker, kind):
    def fail() -> None:
        raise Fatal("down")

    as_step, as_child = step(name="step")(fail), app.task(name="child")(fail)

    @app.durable_task(name="order", owner="acme")
    def order() -> None:
        try:
            sleep(DAY)
        finally:
            {"step": as_step, "child": as_child.submit, "hook": list}[kind]()

    @app.on_finished(order, queue="hooks", name="hook")
    def notify(task: Finished[None]) -> None:
        if kind == "hook":
            fail()

    broker.run(app)
    broker.advance(1)
    order.submit()
    broker.advance(1)
    failed = "order" if kind == "step" else kind
    assert (failed, "failed_cleanup") in remaining(broker)
    broker.client.purge(broker.client.list(type=failed).tasks[0].id)
    broker.client.erase("acme")
    assert not broker.client.list().tasks


def test_unfinished_cleanup_times_out_and_continues(app, broker):
    refunds = []
    refund = app.task(name="refund", delay=600)(lambda: refunds.append(1))

    @app.task(name="order", owner="acme")
    def order() -> None:
        try:
            pass
        finally:
            refund.submit()

    broker.run(app)
    order.submit().result()
    assert remaining(broker, WaitTimeout, timeout=5) == [("refund", "unfinished")]
    broker.client.erase("acme", timeout=700)
    assert refunds == [1]


def test_shared_task_keeps_running_and_keeps_its_result(app, broker):
    index = app.task(name="index", unique="index", delay=60)(lambda: 7)
    broker.run(app)
    index.options(owner="acme").submit()
    handle = index.options(owner="globex").submit()
    for _ in range(2):
        assert remaining(broker) == [("index", "shared")]
        assert handle.result() == 7


@pytest.mark.parametrize("callers", [["acme"], ["acme", "bolt"], [None, "acme"]])
def test_promise_that_was_completed_early_belongs_to_its_first_caller(app, broker, callers):
    address = app.promise("address", str)
    ship = app.durable_task(name="ship")(lambda: address.task(key="order-1").result())
    broker.run(app)
    address.complete("order-1", "Main Street")
    for owner in callers:
        assert ship.options(owner=owner).submit().result() == "Main Street"
    if "bolt" in callers:
        assert remaining(broker) == [("address", "shared")]
    else:
        broker.client.erase("acme")
        assert len(broker.client.list(type="address").tasks) == (None in callers)


def test_declared_schedule_is_paused_and_reported(app, broker):
    app.cron("@yearly", name="report")(app.task(name="report", owner="acme")(lambda: None))
    broker.run(app)
    broker.advance(1)
    assert remaining(broker) == [("report", "declared")]
    assert broker.client.get_cron("report").paused


def test_task_erases_only_another_owner(app, broker):
    @app.task(name="close")
    def close() -> int:
        return app.client.erase("acme").purged

    broker.run(app)
    with pytest.raises(TaskFailed, match="owner=None"):
        close.options(owner="acme").submit().result()
    assert close.submit().result() == 1


def test_async_client_erases(broker):
    broker.client.submit("work", b"{}", owner="acme")
    assert asyncio.run(broker.async_client.erase("acme", timeout=0)) == Erasure("acme", cancelled=1, purged=1)


def connect(broker, role="operator", queues=("shop*",)):
    return broker.new_client(api_key=broker.client.create_key("ops", role, queues=queues).key)


def audited(broker):
    entries = [entry for entry in broker.client.audit() if entry.what.startswith("owner.")]
    assert all((entry.by, entry.facts) == ("ops", {"owner": "acme"}) for entry in entries)
    return [(entry.what, entry.outcome) for entry in reversed(entries)]


@pytest.mark.parametrize("queues", [(), ("shop*",)])
def test_restricted_key_erases_and_is_audited(broker, queues):
    for queue in ("shop.a", "shop.b"):
        broker.client.submit("work", queue=queue, owner="acme")
    broker.client.set_cron("nightly", "@daily", "work", queue="shop.a", owner="acme")
    broker.client.submit("work", queue="bank", owner="bolt")
    assert connect(broker, queues=queues).erase("acme") == Erasure("acme", cancelled=2, purged=2, schedules=1)
    assert audited(broker) == [("owner.erase", ""), ("owner.erased", "")]


@pytest.mark.parametrize("obstacle", ["role", "hidden task", "hidden schedule", "old worker", "old format"])
@pytest.mark.no_keys(reason="the fixture creates its keys in the newest format")
def test_unsafe_erasure_is_rejected_before_any_change(monkeypatch, obstacle):
    if obstacle == "old format":
        monkeypatch.setattr(format_version, "FORMATS", range(1, 15))
        monkeypatch.setattr(admin, "FORMAT", 14)
    with memory_broker() as broker:
        client = broker.client
        id = client.submit("work", queue="shop", owner="acme").id
        if obstacle == "hidden task":
            client.submit("work", queue="bank", owner="acme")
        elif obstacle == "hidden schedule":
            client.set_cron("nightly", "@daily", "work", queue="bank", owner="acme")
        elif obstacle == "old worker":
            client.register_worker(["other", Feature.STEPS.value], queues=["shop"])
        with pytest.raises(Unsupported if obstacle.startswith("old") else PermissionDenied) as caught:
            connect(broker, "scheduler" if obstacle == "role" else "operator").erase("acme")
        assert (client.get(id).state, "bank" in str(caught.value)) == ("pending", False)
        assert audited(broker) == [("owner.erase", PermissionDenied.code)] * obstacle.startswith("hidden")


def test_hidden_cleanup_keeps_the_erasure_from_succeeding(app, broker):
    order = app.task(name="order", queue="shop", owner="acme", delay=DAY)(lambda: None)

    @app.on_finished(order, queue="hooks", name="hook")
    def notify(task: Finished[None]) -> None:
        raise Fatal("down")

    broker.run(app)
    broker.advance(1)
    order.submit()
    with pytest.raises(InvalidState, match="outside this API key's queues") as caught:
        connect(broker).erase("acme")
    assert [row["cause"] for row in caught.value.detail["remaining"]] == ["hidden", "needed"]
    assert audited(broker) == [("owner.erase", "")]


@pytest.mark.parametrize(("waiting", "rejected", "is_erased"), [(1, 0, False), (0, 1, True)])
def test_reported_outbox_rows_keep_an_erasure_from_succeeding(broker, waiting, rejected, is_erased):
    client, report = connect(broker), client_method(report_outbox)
    report(broker.client, "shop", waiting, 0, rejected, is_foreign=False, timeout=5)
    if not is_erased:
        with pytest.raises(WaitTimeout, match="--outbox") as caught:
            client.erase("acme", timeout=1)
        assert [row["cause"] for row in caught.value.detail["remaining"]] == ["outbox_backlog"]
        assert audited(broker) == [("owner.erase", "")]
        report(broker.client, "shop", 0, 0, 0, is_foreign=False, timeout=5)
    assert client.erase("acme") == Erasure("acme")


def test_command_waits_only_for_the_owners_rows_in_a_named_outbox(app, broker, tmp_path):
    url, work = f"sqlite:///{tmp_path}/shop.db", app.task(name="work")(lambda: None)
    create_tables(url)
    broker.run(app)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection, outbox(connection):
        connection.execute("BEGIN")
        work.options(owner="acme").submit()
        work.options(owner="bolt-2").submit()
    client_method(report_outbox)(broker.client, "shop", 2, 0, 0, is_foreign=False, timeout=5)

    def erase(owner):
        command = "erase", owner, "--yes", "--wait", "1s", "--outbox", url, "-o", "json"
        result = run(FakeClient(erase=broker.client.erase), *command)
        return result.exit_code, [(row["type"], row["cause"]) for row in json.loads(result.stdout)["remaining"]]

    assert (erase("acme"), erase("bolt")) == ((1, [("work", "outbox")]), (0, []))
    assert Relay(url, app).send() == 2
    assert erase("acme") == (0, [])
    assert [list(task.tags) for task in broker.client.list_all()] == [["tq-owner:bolt-2"]]


def test_command_asks_first_and_names_what_it_cannot_reach():
    client = FakeClient(erase=Erasure("acme", 1, 2, 0))
    assert (run(client, "erase", "acme").exit_code, client.requests) == (2, [])
    result = run(client, "erase", "acme", "--yes", "--wait", "5m")
    assert client.requests == [("erase", ("acme",), {"timeout": 300})]
    assert (result.exit_code, "purged 2 tasks" in result.stdout, "backups" in result.stderr) == (0, True, True)


def test_command_lists_what_remains():
    error = WaitTimeout("incomplete", detail={"remaining": [{"id": "report"}]})
    result = run(FakeClient(erase=error), "erase", "acme", "--yes", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["remaining"]) == (1, [{"id": "report"}])


@pytest.mark.parametrize("backoff", [1, 20])
@pytest.mark.parametrize("is_async", [False, True])
def test_refund_step_that_is_being_retried_finishes(app, broker, is_async, backoff):
    tries = []

    def refund() -> None:
        tries.append(1)
        if len(tries) < 3:
            raise ConnectionError

    async def arefund() -> None:
        refund()

    async def awork() -> None:
        pass

    work = step(name="work")(awork if is_async else lambda: None)
    cleanup = step(name="refund", retry=Retry(backoff_base=backoff))(arefund if is_async else refund)

    def order() -> None:
        try:
            work()
        finally:
            cleanup()

    async def aorder() -> None:
        try:
            await work()
        finally:
            await cleanup()

    task = app.durable_task(name="order", owner="acme")(aorder if is_async else order)
    broker.run(app)
    task.submit()
    broker.advance(0.05)
    assert (len(tries), broker.client.erase("acme").purged, len(tries)) == (1, 1, 3)
