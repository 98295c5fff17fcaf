"""Cancelling by a unique key whose saga has released it and is still compensating."""

from contextlib import suppress

import pytest

from tq import App, Fatal, NotFound, Retry, Unique, sleep, step
from tq.testing import memory_broker

KEY = Unique("visit")


def build_saga(compensate, *, fails=False):
    app = App()
    release = app.task(name="release", retry=Retry(backoff_base=20, jitter=0))(lambda: compensate(app))
    book = step(name="book", undo=release)(lambda: None)

    @app.durable_task(name="visit", unique=KEY)
    def visit() -> None:
        book()
        sleep(5)
        if fails:
            raise Fatal("no room")
        sleep(3600)

    return app, visit


def fail_times(count):
    failures = [ConnectionError("the provider is unavailable")] * count

    def compensate(_app):
        if failures:
            raise failures.pop()

    return compensate


def start_cleanup(broker, app, visit, *, cancels=True):
    broker.run(app)
    old = visit.submit()
    broker.advance(10)
    if cancels:
        app.client.cancel(KEY)
        broker.advance(1)
    return old


@pytest.mark.parametrize(
    ("fails", "wait", "state"),
    [(False, 60, "cancelled"), (True, 60, "dead"), (False, 2, "waiting"), (False, None, "waiting")],
)
def test_cancellation_waits_for_the_cleanup(fails, wait, state):
    app, visit = build_saga(fail_times(1), fails=fails)
    with memory_broker() as broker:
        old = start_cleanup(broker, app, visit, cancels=not fails)
        with pytest.raises(NotFound) as raised:
            app.client.cancel(KEY, wait=wait)
        assert (raised.value.detail["cleaning"], old.status().state) == ([old.id], state)


def test_finished_cleanup_is_not_reported():
    app, visit = build_saga(fail_times(0))
    with memory_broker() as broker:
        start_cleanup(broker, app, visit)
        with pytest.raises(NotFound) as raised:
            app.client.cancel(KEY, wait=60)
        assert raised.value.detail == {"purged": False}


def test_compensation_does_not_wait_for_itself():
    def cancel_key(app):
        with suppress(NotFound):
            app.client.cancel(KEY, wait=60)

    app, visit = build_saga(cancel_key)
    with memory_broker() as broker:
        started_at = broker.now
        assert start_cleanup(broker, app, visit).status().state == "cancelled"
        assert (broker.now - started_at).total_seconds() < 60
