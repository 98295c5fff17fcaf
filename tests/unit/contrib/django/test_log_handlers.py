"""A log handler that submits tasks never receives a record that its own submission has caused."""

import logging
import threading
from contextlib import contextmanager, nullcontext, suppress
from logging.handlers import QueueHandler, QueueListener
from queue import SimpleQueue

import pytest
from django.db import connection, transaction
from django.tasks import task
from django.test import override_settings

from tests.unit.contrib.django_site import BACKEND
from tq import BrokerUnavailable, Client
from tq.client import notices
from tq.contrib.django import app, on_commit

OFFLINE = {"brokers": "127.0.0.1:1", "unreachable_timeout": 0.01}
RECORDS_MAX = 10


@task()
def mail(): ...


@app.task
def page() -> None: ...


SUBMISSIONS = {
    "enqueue": mail.enqueue,
    "on_commit": on_commit(page, robust=True).submit,
    "submit": page.submit,
    "submit_many": lambda: page.submit_many([()] * 20),
}


class Submitting(logging.Handler):
    def __init__(self, submit):
        super().__init__(logging.WARNING)
        self.submit, self.loggers, self.has_finished = submit, [], threading.Event()

    def emit(self, record):
        self.loggers.append(record.name)
        if len(self.loggers) < RECORDS_MAX:
            with suppress(BrokerUnavailable):
                self.submit()
        self.has_finished.set()


@contextmanager
def installed(handler):
    logging.root.addHandler(handler)
    try:
        yield handler
    finally:
        logging.root.removeHandler(handler)
        connection.close()


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
@pytest.mark.parametrize("method", SUBMISSIONS)
def test_failed_submission_is_reported_once(method, block, is_queued, capfd, monkeypatch):
    def submit():
        with suppress(BrokerUnavailable), block():
            SUBMISSIONS[method]()

    monkeypatch.setattr(notices, "UNREACHABLE_AFTER_MS", 3_600_000)
    handler, records = Submitting(submit), SimpleQueue()
    entry = BACKEND | {"OPTIONS": OFFLINE | {"enqueue_on_commit": True, "submit_on_commit": True}}
    with override_settings(TASKS={"default": entry}), installed(QueueHandler(records) if is_queued else handler):
        submit()
        while not records.empty():
            QueueListener(records, handler, respect_handler_level=True).handle(records.get())
    assert handler.loggers == ([] if block is nullcontext else ["tq.contrib.django", "django.db.backends.base"])
    assert capfd.readouterr().err.count(__name__) == len(handler.loggers)  # The handler's own tasks were lost too.


@pytest.mark.parametrize("is_shared", [True, False])
def test_busy_handler_does_not_block_a_client_that_reports_an_outage(monkeypatch, is_shared):
    monkeypatch.setattr(notices, "UNREACHABLE_AFTER_MS", 0)
    with Client(**OFFLINE, timeout=3_600) as client, Client(**OFFLINE, timeout=3_600) as other:
        handler = Submitting(lambda: (client if is_shared else other).submit("mail"))
        with installed(handler):
            with handler.lock, pytest.raises(BrokerUnavailable):
                client.submit("invoice")
            assert handler.has_finished.wait(60)
            for thread in threading.enumerate():
                if thread.name == "tq-log":
                    thread.join()
    assert handler.loggers == [notices.LOGGER]
