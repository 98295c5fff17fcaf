"""Workers Guide."""

import os
import signal
import uuid
from pathlib import Path
from typing import Any

import pytest
from celery import chord
from celery.exceptions import ChordError, TaskRevokedError

from tests.integration.celery_guide.conftest import GuideApp
from tests.integration.cluster.processes import eventually

TIMEOUT_S = 30


@pytest.fixture
def node(page: GuideApp) -> str:
    return f"w0@{page.backend.name}"


def send_control(page: GuideApp, node: str, command: str, **arguments: Any) -> Any:
    """Send a control command to one worker and return its reply."""
    (reply,) = page.app.control.broadcast(command, arguments=arguments, reply=True, destination=[node], timeout=10)
    return reply[node]


@pytest.mark.short
def test_control(page: GuideApp, node: str) -> None:
    assert page.app.control.ping(timeout=10, destination=[node]) == [{node: {"ok": "pong"}}]
    name = page.add.name
    assert "ok" in send_control(page, node, "rate_limit", task_name=name, rate_limit="200/m")
    assert "ok" in send_control(page, node, "time_limit", task_name=name, soft=60, hard=120)
    before = send_control(page, node, "current_prefetch_count")["prefetch_count"]
    assert send_control(page, node, "increase_prefetch_count", n=3) == {"ok": "prefetch count incremented"}
    assert page.add.delay(1, 1).get(timeout=TIMEOUT_S) == 2
    assert send_control(page, node, "current_prefetch_count")["prefetch_count"] == before + 3


@pytest.mark.short
def test_inspect(page: GuideApp, node: str) -> None:
    inspect = page.app.control.inspect([node], timeout=10)
    assert page.add.name in str(inspect.registered()[node])
    assert inspect.stats()[node]["pool"]["max-concurrency"] == 2
    assert [queue["name"] for queue in inspect.active_queues()[node]] == ["workers"]
    running = page.sleep.delay(2)
    eventually(
        "the task is active", lambda: [task["id"] for task in inspect.active()[node]] == [running.id], page.workers[0]
    )
    assert inspect.query_task(running.id)[node][running.id][0] == "active"
    assert inspect.conf()[node]["task_default_queue"] == "workers"
    running.get(timeout=TIMEOUT_S)


def test_countdown_task_is_listed_as_scheduled(page: GuideApp, node: str) -> None:
    """With Redis, the Celery worker holds the task. With tq, the broker holds it."""
    later = page.add.apply_async((1, 1), countdown=60)
    if page.backend.is_tq:
        assert page.client().get(later.id).state == "scheduled"
    else:
        inspect = page.app.control.inspect([node], timeout=10)
        eventually("the task is scheduled", lambda: bool(inspect.scheduled()[node]), page.workers[0])
    later.revoke()


def test_queues_at_run_time(page: GuideApp, node: str) -> None:
    queued = page.add.apply_async((2, 2), queue="foo")
    assert "ok" in send_control(page, node, "add_consumer", queue="foo")
    assert queued.get(timeout=TIMEOUT_S) == 4
    assert "ok" in send_control(page, node, "cancel_consumer", queue="foo")
    assert [queue["name"] for queue in send_control(page, node, "active_queues")] == ["workers"]


@pytest.mark.short
def test_tq_workers_follows_remote_control(page: GuideApp, node: str) -> None:
    if not page.backend.is_tq:
        pytest.skip("only tq lists its workers")
    worker = page.workers[0]
    with page.client() as client:

        def list_sessions() -> list[set[str]]:
            return [set(each.queues) for each in client.workers() if f"-{worker.pid}-" in each.name]

        for command, arguments, expected in [
            ("add_consumer", {"queue": "extra"}, [{"workers", "extra"}]),
            ("cancel_consumer", {"queue": "workers"}, [{"extra"}]),
            ("cancel_consumer", {"queue": "extra"}, []),
            ("add_consumer", {"queue": "workers"}, [{"workers"}]),
            ("pool_grow", {}, [{"workers"}]),
            ("pool_shrink", {}, [{"workers"}]),
        ]:
            assert "ok" in send_control(page, node, command, **arguments)
            eventually(f"{command} gives {expected}", lambda expected=expected: list_sessions() == expected, worker)


@pytest.mark.short
def test_tq_cancel_ends_a_chord_but_a_purge_can_be_undone(page: GuideApp) -> None:
    if not page.backend.is_tq:
        pytest.skip("only tq can cancel and restore tasks")
    unknown = page.app.signature("not.deployed.yet")
    with page.client() as client, page.app.connection_for_write() as connection:
        purged = chord([page.add.si(1, 1).set(countdown=3600)])(page.add.si(2, 2))
        connection.default_channel.queue_purge("workers")
        cancelled = chord([unknown])(page.add.si(2, 2))
        client.cancel(cancelled.parent.results[0].id)
        with pytest.raises(ChordError):
            page.app.AsyncResult(cancelled.id).get(timeout=TIMEOUT_S)
        client.retry(purged.parent.results[0].id)
        assert (purged.parent.results[0].state, purged.state) == ("PENDING", "PENDING")
        purged.parent.revoke()


@pytest.mark.short
def test_revoke(page: GuideApp) -> None:
    later = [page.add.apply_async((1, 1), countdown=1) for _ in range(3)]
    later[0].revoke()
    page.app.control.revoke([result.id for result in later[1:]])
    for result in later:
        with pytest.raises(TaskRevokedError):
            result.get(timeout=TIMEOUT_S)


@pytest.mark.parametrize("number", ["SIGTERM", "SIGKILL"])
def test_revoke_and_terminate(page: GuideApp, node: str, number: str) -> None:
    running_task = page.sleep.delay(60)
    inspect = page.app.control.inspect([node], timeout=10)
    eventually("the task is running", lambda: bool(inspect.active()[node]), page.workers[0])
    page.app.control.revoke(running_task.id, terminate=True, signal=number)
    with pytest.raises(TaskRevokedError):
        running_task.get(timeout=TIMEOUT_S)
    assert page.wait_for_state(running_task.id) in ("dead", "cancelled", None)


def test_revoke_by_stamps(page: GuideApp) -> None:
    stamp = uuid.uuid4().hex
    page.app.control.revoke_by_stamped_headers({"customer": [stamp]}, reply=True, timeout=5)
    sig = page.add.si(1, 1)
    sig.stamp(customer=stamp)
    with pytest.raises(TaskRevokedError):
        sig.delay().get(timeout=TIMEOUT_S)


def test_warm_shutdown_finishes_running_task(page: GuideApp) -> None:
    worker = page.start_worker("-c", "1", "-Q", "warm")
    running_task = page.sleep.apply_async((2,), queue="warm")
    node = f"w{len(page.workers) - 1}@{page.backend.name}"
    # A task that is received but not yet started would return to its queue. A starting worker does not reply.
    inspect = page.app.control.inspect([node])
    eventually("the task has started", lambda: (inspect.active() or {}).get(node) or running_task.ready(), worker)
    page.app.control.broadcast("shutdown", destination=[node])
    assert running_task.get(timeout=TIMEOUT_S) == "rested"
    if page.backend.is_tq:  # On Redis, the worker was still running after 30 seconds.
        assert worker.wait(TIMEOUT_S) == 0


def test_cold_shutdown_requeues_acks_late_task(page: GuideApp, tmp_path: Path) -> None:
    first = page.start_worker("-c", "1", "-Q", "cold")
    running_task = page.sleep_late.apply_async((60, str(tmp_path / "begun")), queue="cold")
    eventually("the task is running", (tmp_path / "begun").exists, first)
    os.kill(first.pid, signal.SIGQUIT)
    first.wait(TIMEOUT_S)
    page.start_worker("-c", "1", "-Q", "cold")
    assert running_task.get(timeout=TIMEOUT_S) == "rested"


def test_max_tasks_per_child(page: GuideApp, tmp_path: Path) -> None:
    page.start_worker("-c", "1", "-Q", "single", "--max-tasks-per-child=1", "--autoscale=2,1")
    pids = [page.pid.apply_async(queue="single").get(timeout=TIMEOUT_S) for _ in range(3)]
    assert len(set(pids)) == 3


def test_celery_cli_commands(page: GuideApp, node: str) -> None:
    """Run the commands that health checks and operators use."""
    done = page.add.delay(2, 3)
    assert done.get(timeout=TIMEOUT_S) == 5
    for arguments, expected in [
        (("status", "-t", "10"), f"{node}: OK"),
        (("inspect", "ping", "-d", node, "-t", "10"), "pong"),
        (("inspect", "-t", "10", "current_prefetch_count"), "prefetch_count"),
        (("result", done.id), "5"),
        (("call", page.add.name, "--args=[1, 1]"), "-"),
    ]:
        run = page.run(*arguments)
        assert run.wait(60) == 0, run.tail()
        assert expected in run.log.read_text()


def test_purge(page: GuideApp) -> None:
    for _ in range(3):
        page.add.apply_async((1, 1), queue="thrown-away")
    run = page.run("purge", "-f", "-Q", "thrown-away")
    assert run.wait(60) == 0
    assert "Purged 3 messages" in run.log.read_text()
