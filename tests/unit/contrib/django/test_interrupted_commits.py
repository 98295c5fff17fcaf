"""An interrupt waits for a commit and its hooks, and any submissions that it still aborts are reported.

Cancellations, timeouts, lost leases and drains all reach a thread through ``Executor.stop``.
"""

import threading
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
from django.db import connection, transaction
from django.tasks import task
from django.test import override_settings
from sqlalchemy import create_engine, event
from sqlalchemy.orm import Session

from tests.unit.contrib.django_site import BACKEND
from tests.unit.worker.jobs import create_attempt, create_context, request_stop
from tq import Handlers, Stopped
from tq.attempt import interrupt
from tq.attempt.interrupt import is_committing
from tq.contrib.django import Connections, app, on_commit
from tq.contrib.outbox.relay import wake_relays
from tq.durable.operations import step_tries
from tq.testing import memory_broker
from tq.worker.executors.threads import ThreadExecutor


@task()
def welcome(): ...


@app.task
def enrol() -> None: ...


SUBMISSIONS = {"enqueue": welcome.enqueue, "submit": enrol.submit, "on_commit": on_commit(enrol).submit}


@pytest.fixture(autouse=True)
def broker():
    entry = BACKEND | {"OPTIONS": {"brokers": "127.0.0.1:1", "enqueue_on_commit": True, "submit_on_commit": True}}
    with override_settings(TASKS={"default": entry}), memory_broker() as broker:
        broker.use(app)
        yield broker
    connection.close()


def commit_django(submit, hook):
    try:
        with transaction.atomic():
            submit()
            transaction.on_commit(hook)
            with transaction.atomic():
                submit()
                transaction.set_rollback(True)
            submit()
            submit()
    finally:
        connection.close()


def commit_sqlalchemy(hook):
    with Session() as session, session.begin():
        for action in (enrol.submit, hook, enrol.submit, enrol.submit):
            event.listen(session, "after_commit", lambda _session, action=action: action())


COMMITS = {name: partial(commit_django, submit) for name, submit in SUBMISSIONS.items()}
COMMITS["sqlalchemy"] = commit_sqlalchemy


def stop_task(function, in_hook, _monkeypatch):
    handlers, finished = Handlers(), SimpleQueue()
    handlers.register("t", lambda _payload, _context: function())
    executor, attempt = ThreadExecutor(print, finished.put), create_attempt(handlers, "t")
    executor.start(attempt)
    assert in_hook.wait(60)
    request_stop(attempt)
    executor.stop(attempt)
    finished.get(timeout=60)


def time_out_step(function, in_hook, monkeypatch):
    monkeypatch.setattr(step_tries, "RealClock", lambda: SimpleNamespace(monotonic_ms=in_hook.is_set))
    with pytest.raises(TimeoutError):
        step_tries.call_with_timeout(function, "step", 1, lambda: 0)


def list_losses(caplog):
    return [record.args for record in caplog.records if record.name == "tq.contrib.django"]


@pytest.mark.parametrize("is_stuck", [False, True])
@pytest.mark.parametrize("stop", [stop_task, time_out_step])
@pytest.mark.parametrize("method", COMMITS)
def test_committed_submissions_are_sent_or_reported(broker, method, stop, is_stuck, monkeypatch, caplog):
    in_hook, polls, earlier_threads = threading.Event(), [], set(threading.enumerate())

    def read_clock():
        polls.append(threading.current_thread())
        return 200 * len(polls) if is_stuck else 0

    def hook():
        in_hook.set()
        while is_stuck or len(polls) < 5:
            pass

    def function():
        COMMITS[method](hook)
        while True:
            pass

    monkeypatch.setattr(interrupt, "_CLOCK", SimpleNamespace(monotonic_ms=read_clock))
    stop(function, in_hook, monkeypatch)
    for thread in set(threading.enumerate()) - earlier_threads:
        thread.join(60)
    assert len(broker.client.list().tasks) == (1 if is_stuck else 3)
    assert [count for _, count, _ in list_losses(caplog)] == ([2] if is_stuck and method != "sqlalchemy" else [])
    assert ("in hook" in caplog.text) == is_stuck
    assert stop is time_out_step or threading.current_thread() not in polls, "the event loop must not wait"


@pytest.mark.parametrize("hook", [None, wake_relays, list])
@pytest.mark.parametrize("phase", ["savepoint_commit", "commit"])
def test_only_a_django_commit_with_hooks_to_lose_delays_an_interrupt(phase, hook, monkeypatch):
    seen, original = [], getattr(connection, phase)

    def observe(*args):
        seen.append(is_committing(threading.get_ident()))
        original(*args)

    monkeypatch.setattr(connection, phase, observe)
    with transaction.atomic(), transaction.atomic():
        if hook:
            transaction.on_commit(hook)
    assert seen == [phase == "commit" and hook is list]


@pytest.mark.parametrize("hook", [None, "after_commit", "after_transaction_end"])
@pytest.mark.parametrize("phase", ["release_savepoint", "before_commit", "commit"])
def test_only_a_sqlalchemy_commit_with_hooks_to_lose_delays_an_interrupt(phase, hook):
    """The flush belongs to the phase of ``before_commit``, in which an interrupt must still roll back."""
    seen, engine = set(), create_engine("sqlite://")
    with Session(engine) as session:
        target = session if phase == "before_commit" else engine
        event.listen(target, phase, lambda *_: seen.add(is_committing(threading.get_ident())))
        if hook:
            event.listen(session, hook, lambda *_: None)
        with session.begin(), session.begin_nested():
            session.connection()
    engine.dispose()
    assert seen == {phase == "commit" and hook is not None}


def raise_stopped(*_):
    raise Stopped


@pytest.mark.parametrize("place", ["block", "commit", "own hook", "submission"])
def test_stopped_without_an_interrupt_is_reported_unless_it_rolls_back(broker, place, monkeypatch, caplog):
    ids = []

    @transaction.atomic
    def function():
        if place == "own hook":
            transaction.on_commit(raise_stopped)
        ids.extend(welcome.enqueue().id for _ in range(2))
        if place == "block":
            raise Stopped

    monkeypatch.setattr(app.client, "submit_spec", raise_stopped)
    if place == "commit":
        monkeypatch.setattr(connection, "commit", raise_stopped)
    with suppress(Stopped):
        Connections().around(create_context(), function)
    assert list_losses(caplog) == ([] if place == "block" else [(welcome.module_path, 2, ", ".join(ids))])
