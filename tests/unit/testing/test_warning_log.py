"""Test brokers show the warnings about an app that production shows, and none about the faults that a test provokes."""

import asyncio
import itertools
import logging
import sqlite3
from contextlib import closing

import pytest

from tests.support.outbox import begin_outbox
from tq import App, Retry, current, sleep, step
from tq.contrib.outbox import Relay, create_tables
from tq.testing import cluster, inline, memory_broker
from tq.testing.warning_log import UNSERVED_EVENT
from tq.worker.attempts.warnings import MISSING_OPTIONS_EVENT
from tq.worker.session.retention_warning import SHORT_RETENTION_EVENT

DAY = 86_400


@pytest.fixture
def shown(caplog):
    return lambda: [record.args[0] for record in caplog.records if record.levelno >= logging.WARNING]


def declare(app, name="work", **options):
    return app.task(name=name, **options)(lambda: None)


@pytest.mark.usefixtures("unchecked_histories")
def test_repeated_step_is_shown(caplog):
    app, clock = App(), itertools.count()

    @app.task
    def sell() -> None:
        step(lambda at: None, name="charge")(next(clock))
        if current().attempt == 1:
            raise ConnectionError

    with inline(app):
        sell.submit().result()
    (record,) = caplog.records
    assert "charge" in record.getMessage()


def test_submission_without_the_declared_options_is_shown(shown):
    app = App()
    declare(app, unique=lambda: "key")
    with inline(app) as broker:
        broker.client.submit("work", b"{}", content_type="application/json")
    assert shown() == [MISSING_OPTIONS_EVENT]


def test_task_outside_its_declared_queue_is_shown(shown):
    app = App()
    declare(app, queue="mail")
    with memory_broker() as broker:
        for _ in range(2):  # No worker has published the queue yet.
            broker.client.submit("work", b"{}", content_type="application/json")
        broker.run(app)
    assert shown() == [UNSERVED_EVENT]


def test_task_that_a_deploy_has_renamed_is_shown(shown):
    old, new = App(), App()
    task = declare(old, delay=DAY)
    declare(new, "renamed")
    with memory_broker() as broker:
        worker = broker.run(old)
        task.submit()
        worker.stop()
        broker.run(new)
    assert shown() == [UNSERVED_EVENT]


def test_tasks_that_wait_on_purpose_are_not_shown(shown):
    app = App()
    work, mail = declare(app), declare(app, "mail", queue="mail")
    with memory_broker() as broker:
        broker.use(app)
        work.submit()
    with memory_broker() as broker:
        broker.run(app, queues=["default"])
        mail.submit()
        work.options(queue="tenant").submit()
        work.options(delay=DAY).submit()
        broker.client.submit("of.another.service", b"")
        broker.run_until_idle()
    assert shown() == []


def test_provoked_faults_are_not_shown(shown):
    app = App()

    @step(name="charge", retry=Retry(max_attempts=2))
    def charge() -> None:
        if current().attempt == 1:
            raise ConnectionError

    @app.durable_task
    def sell() -> None:
        charge()
        sleep(5)

    with cluster() as broker:
        first = broker.run(app)
        handle = sell.submit()
        broker.advance(1)
        first.freeze()
        broker.kill(broker.leader)
        broker.advance(120)
        first.thaw()
        handle.result()
    assert shown() == []


@pytest.mark.parametrize(
    ("result_ttl", "keep", "is_shown"),
    [(90 * DAY, None, True), (90 * DAY, 90 * DAY, False), (3600, None, False), (3600, 60, True), (None, 60, False)],
)
def test_result_ttl_beyond_the_retention_is_shown_when_the_worker_starts(shown, result_ttl, keep, is_shown):
    app = App()
    declare(app, queue="reports", result_ttl=result_ttl)
    with memory_broker() as broker:
        if keep is not None:
            broker.client.set_queue("reports", finished_keep=keep)
        broker.run(app)
        broker.advance(1)
    assert shown() == [SHORT_RETENTION_EVENT] * is_shown


@pytest.mark.parametrize("has_relay", [False, True])
@pytest.mark.parametrize("route", ["submit", "asubmit", "chain"])
def test_inline_shows_an_outbox_without_a_relay(tmp_path, caplog, route, has_relay):
    app, url = App(), f"sqlite:///{tmp_path}/shop.db"
    work = declare(app)
    create_tables(url)
    with inline(app), closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        with connection, begin_outbox(connection):
            call = work.task().then(work.task()) if route == "chain" else work
            asyncio.run(call.asubmit()) if route == "asubmit" else call.submit()
        if has_relay:
            Relay(url, app).send()
    assert ("Relay(url, app).send()" in caplog.text) != has_relay
