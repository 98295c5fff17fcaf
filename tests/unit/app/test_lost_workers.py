"""`tq doctor` and the overview report a worker that stopped without a graceful shutdown, but only as a note."""

import gc
import json

import anyio
import pytest

from tests.unit.cli.fake import FakeClient, run
from tq import App, Retry
from tq.broker.core.connection import Connection
from tq.broker.leader.lost_workers import REPORT_MS
from tq.diagnosis.inspection import list_problems
from tq.testing import memory_broker

app = App()


@app.task
async def work() -> None:
    await anyio.sleep(10)


def find_problems(client):
    problems = list_problems(client.cluster_status(), client.queues(), client.workers())
    return [(problem.code, problem.urgency, problem.about, problem.count) for problem in problems]


@pytest.mark.parametrize("running", [0, 2])
@pytest.mark.parametrize("how", ["kill", "stop"])
def test_only_a_killed_worker_is_reported_and_only_for_a_while(how, running):
    with memory_broker() as broker:
        worker = broker.run(app)
        for _ in range(running):
            work.submit()
        broker.advance(1)
        getattr(worker, how)()
        broker.run(app)
        expected = [("worker_lost", "today", worker.name, running)] if how == "kill" else []
        broker.advance(3)
        disconnected = [each.name for each in broker.client.workers() if each.more.get("disconnected")]
        assert (find_problems(broker.client), disconnected) == (expected, [worker.name] * len(expected))
        broker.advance(120)
        assert find_problems(broker.client) == expected
        broker.advance(REPORT_MS / 1000)
        assert find_problems(broker.client) == []


def test_explanation_says_that_the_worker_has_disconnected():
    with memory_broker() as broker:
        worker, handle = broker.run(app), work.submit()
        broker.advance(3)
        healthy = broker.client.explain(handle.id)
        worker.kill()
        broker.advance(3)
        lost = broker.client.explain(handle.id)
    assert [(each.facts["state"], "is_worker_disconnected" in each.facts) for each in (healthy, lost)] == [
        ("running", False),
        ("running", True),
    ]


def test_leader_does_not_keep_the_connections_of_lost_workers():
    def count_connections():
        gc.collect()
        return sum(type(each) is Connection for each in gc.get_objects())

    with memory_broker() as broker:
        before = count_connections()
        for _ in range(10):
            worker = broker.run(app)
            broker.advance(1)
            worker.kill()
        broker.advance(120)
        assert len(broker.client.cluster_status()["lost_workers"]) == 10
        assert count_connections() - before < 10


@pytest.mark.parametrize("name", ["worker", "n1"])
def test_doctor_notes_a_lost_worker_and_succeeds(name):
    status = {
        "cluster": {"id": "c1", "name": "tq", "leader": "n1", "term": 3, "answered_by": "n1"},
        "may_lose": 0,
        "nodes": [{"id": "n1", "role": "leader", "reachable": True, "lag": 0, "version": "2.0"}],
        "lost_workers": [{"name": name, "heard_ms": 1_000, "running": 3}],
    }
    client = FakeClient(cluster_status=status, queues=[], workers=[], failures=[], crons=[])
    result = run(client, "doctor", "--output", "json")
    notes = [row["about"] for row in json.loads(result.stdout)["findings"] if row["state"] == "note"]
    assert (result.exit_code, notes) == (0, ["worker lost"])


# ---- Lost idle worker ----
# A task that is assigned to an idle worker whose machine has just been lost.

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
