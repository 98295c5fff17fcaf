"""Task failures as a Sentry server receives them."""

import pytest
from celery import Celery

from tests.integration.cluster.processes import ROOT, Sandbox
from tests.integration.cluster.telemetry.sentry_server import sentry_server
from tq import Client, Retry

WAIT_S = 180.0  # Sentry imports every installed library that it supports, in the worker and again in its child.


def test_each_failure_is_reported_once_with_its_task(sandbox: Sandbox, queue: str) -> None:
    """This holds in every executor. A failure is not reported if a retry succeeds."""
    broker = sandbox.broker()  # With short leases, a slow machine could run a task twice.
    broker.start_ready()
    with sentry_server() as sentry, Client(broker.address) as client:
        worker = sandbox.worker(
            broker,
            "tests.integration.cluster.telemetry.sentry_tasks",
            "--queues",
            queue,
            path=[ROOT],
            environ={"SENTRY_DSN": sentry.dsn},
        )
        worker.start()
        names = ["recovers", "thread", "process", "trio", "asyncio"]
        twice = Retry(max_attempts=2, backoff_base=0, jitter=0)
        ids = {
            name: client.submit(name, b"{}", queue=queue, content_type="application/json", retry=twice).id
            for name in names
        }
        states = {name: client.wait(id, WAIT_S).state for name, id in ids.items()}
        assert states == dict.fromkeys(names, "dead") | {"recovers": "completed"}
        assert worker.stop() == 0
        events = [sentry.events.get(timeout=WAIT_S) for _ in names[1:]]
        assert sentry.events.empty()

    for event in events:
        name = event["transaction"]
        tags = {"task_id": ids[name], "task_type": name, "task_queue": queue, "task_attempt": "2"}
        assert {tag: str(event["tags"][tag]) for tag in tags} == tags
        assert event["exception"]["values"][-1]["value"] == name
        logged = [crumb["message"] for crumb in event["breadcrumbs"]["values"] if crumb.get("category") == "shop"]
        assert logged == [f"before {name}"]
    assert sorted(event["transaction"] for event in events) == sorted(names[1:])


def test_a_child_process_reports_its_exception_if_the_retry_may_miss_the_deadline(sandbox: Sandbox, queue: str) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    with sentry_server() as sentry, Client(broker.address) as client:
        module, environ = "tests.integration.cluster.telemetry.sentry_tasks", {"SENTRY_DSN": sentry.dsn}
        worker = sandbox.worker(broker, module, "--queues", queue, "--concurrency", "1", path=[ROOT], environ=environ)
        worker.start()
        options = {"queue": queue, "content_type": "application/json", "retry": Retry(backoff_base=600, jitter=0)}
        _in_time, late = (client.submit("process", b"{}", deadline=seconds, **options) for seconds in (3_000, 300))
        event = sentry.events.get(timeout=WAIT_S)
        assert worker.stop() == 0
        assert sentry.events.empty()
    assert event["tags"]["task_id"] == late.id
    assert event["exception"]["values"][-1]["stacktrace"]["frames"][-1]["function"] == "fail"


def test_celery_tasks_are_reported_by_the_sentry_celery_integration(sandbox: Sandbox, queue: str) -> None:
    """``tq worker --celery`` must behave like Celery's worker."""
    module = "tests.integration.cluster.telemetry.sentry_celery"
    broker = sandbox.broker()
    broker.start_ready()
    url = f"tq://{broker.address}"
    with sentry_server() as sentry, Celery("caller", broker=url, backend=url, set_as_current=False) as app:
        options = ["--celery", "--concurrency", "1", "--queues", queue]
        environ = {"SENTRY_DSN": sentry.dsn, "BROKER_URL": url}
        worker = sandbox.worker(broker, module, *options, path=[ROOT], environ=environ)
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
