"""Failures of tasks, as a server of Sentry gets them."""

from __future__ import annotations

import pytest
from celery import Celery

from tests.integration.cluster.processes import ROOT, Sandbox
from tests.integration.cluster.sentry_server import sentry_server
from tq import Client, Retry

WAIT_S = 60.0


def test_each_failure_is_reported_once_with_its_task(ground: Sandbox, queue: str) -> None:
    """Wherever it runs; and not what the task gets over by itself."""
    broker = ground.broker()  # whose leases last: on a slow machine others run a task twice
    broker.start_ready()
    with sentry_server() as sentry, Client(broker.address) as client:
        worker = ground.worker(
            broker,
            "tests.integration.cluster.sentry_tasks",
            "--queues",
            queue,
            path=[ROOT],
            environ={"SENTRY_DSN": sentry.dsn},
        )
        worker.start()
        names = ["gets-over-it", "thread", "process", "trio", "asyncio"]
        twice = Retry(max_attempts=2, backoff_base=0, jitter=0)
        ids = {
            name: client.submit(name, b"{}", queue=queue, content_type="application/json", retry=twice).id
            for name in names
        }
        ends = {name: client.wait(id, WAIT_S).state for name, id in ids.items()}
        assert ends == dict.fromkeys(names, "dead") | {"gets-over-it": "completed"}
        assert worker.stop() == 0
        found = [sentry.events.get(timeout=WAIT_S) for _ in names[1:]]
        assert sentry.events.empty()

    for event in found:
        name = event["transaction"]
        tags = {"task_id": ids[name], "task_type": name, "task_queue": queue, "task_attempt": "2"}
        assert {tag: str(event["tags"][tag]) for tag in tags} == tags
        assert event["exception"]["values"][-1]["value"] == name
        logged = [crumb["message"] for crumb in event["breadcrumbs"]["values"] if crumb.get("category") == "shop"]
        assert logged == [f"before {name}"]
    assert sorted(event["transaction"] for event in found) == sorted(names[1:])


def test_celerys_tasks_are_reported_by_sentrys_own_integration(ground: Sandbox, queue: str) -> None:
    """With ``tq worker --celery``, as with Celery's worker."""
    module = "tests.integration.cluster.sentry_celery"
    broker = ground.broker()
    broker.start_ready()
    url = f"tq://{broker.address}"
    with sentry_server() as sentry, Celery("caller", broker=url, backend=url, set_as_current=False) as app:
        words = ["--celery", "--concurrency", "1", "--queues", queue]
        environ = {"SENTRY_DSN": sentry.dsn, "BROKER_URL": url}
        worker = ground.worker(broker, module, *words, path=[ROOT], environ=environ)
        worker.start()
        sent = app.send_task(f"{module}.fail", queue=queue)
        with pytest.raises(ValueError, match="x"):
            sent.get(timeout=WAIT_S)
        assert worker.stop() == 0
        event = sentry.events.get(timeout=WAIT_S)
        assert sentry.events.empty()
    assert (event["transaction"], event["tags"]["celery_task_id"]) == (f"{module}.fail", sent.id)
    lines = [line for line in worker.log.read_text().splitlines() if "before it fails" in line]
    assert [f"INFO/ForkPoolWorker-1] {module}.fail[{sent.id}]: " in line for line in lines] == [True, True]
