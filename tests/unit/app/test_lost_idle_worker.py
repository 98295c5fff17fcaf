"""A task that is assigned to an idle worker whose machine has just been lost."""

import pytest

from tq import App, Retry
from tq.testing import memory_broker

ONCE = Retry(max_attempts=1)


def build(**options):
    app, runs = App(), []
    return app, app.task(name="send", **options)(lambda: runs.append(1)), runs


@pytest.mark.parametrize("idle_s", [1, 45])
@pytest.mark.parametrize(
    ("options", "queue_settings"),
    [
        ({"retry": ONCE, "timeout": 10}, {}),
        ({"retry": ONCE, "timeout": 30}, {}),
        ({"retry": ONCE, "timeout": 300}, {}),
        ({"retry": ONCE}, {}),
        ({"timeout": 10}, {}),
        ({"timeout": 10}, {"retry": ONCE}),
        ({}, {"retry": ONCE, "timeout": 10}),
    ],
    ids=str,
)
def test_task_runs_once_on_another_worker(idle_s, options, queue_settings):
    app, send, runs = build(**options)
    with memory_broker() as broker:
        lost = broker.run(app)
        if queue_settings:
            broker.client.set_queue("default", **queue_settings)
        broker.advance(idle_s)
        lost.freeze()
        handle = send.submit()
        broker.worker(app)
        broker.advance(120)
        assert (handle.status().state, runs) == ("completed", [1])


def test_confirmation_does_not_delay_a_healthy_worker():
    app, send, runs = build(retry=ONCE, timeout=10)
    with memory_broker() as broker:
        broker.run(app)
        broker.advance(5)
        handle = send.submit()
        broker.advance(0.02)
        status = handle.status()
        assert (status.state, status.attempt, status.crashes, runs) == ("completed", 1, 0, [1])


def test_worker_that_resumes_after_the_timeout_runs_the_task_once():
    app, send, runs = build(retry=ONCE, timeout=3)
    with memory_broker() as broker:
        worker = broker.run(app)
        broker.advance(1)
        worker.freeze()
        handle = send.submit()
        broker.advance(6)
        worker.thaw()
        broker.advance(60)
        assert (handle.status().state, runs) == ("completed", [1])
