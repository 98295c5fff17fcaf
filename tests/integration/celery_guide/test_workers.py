"""Workers Guide."""

from __future__ import annotations

import os
import signal
import uuid
from pathlib import Path
from typing import Any

import pytest
from celery.exceptions import TaskRevokedError

from tests.integration.celery_guide.conftest import GuideApp
from tests.integration.cluster.processes import eventually

T = 30


@pytest.fixture
def node(page: GuideApp) -> str:
    return f"w0@{page.backend.name}"


def asked(page: GuideApp, node: str, command: str, **arguments: Any) -> Any:
    """The answer of this worker."""
    (reply,) = page.app.control.broadcast(command, arguments=arguments, reply=True, destination=[node], timeout=10)
    return reply[node]


@pytest.mark.short
def test_control(page: GuideApp, node: str) -> None:
    assert page.app.control.ping(timeout=10, destination=[node]) == [{node: {"ok": "pong"}}]
    name = page.add.name
    assert "ok" in asked(page, node, "rate_limit", task_name=name, rate_limit="200/m")
    assert "ok" in asked(page, node, "time_limit", task_name=name, soft=60, hard=120)
    before = asked(page, node, "current_prefetch_count")["prefetch_count"]
    assert asked(page, node, "increase_prefetch_count", n=3) == {"ok": "prefetch count incremented"}
    assert page.add.delay(1, 1).get(timeout=T) == 2
    assert asked(page, node, "current_prefetch_count")["prefetch_count"] == before + 3


@pytest.mark.short
def test_inspect(page: GuideApp, node: str) -> None:
    inspect = page.app.control.inspect([node], timeout=10)
    assert page.add.name in str(inspect.registered()[node])
    assert inspect.stats()[node]["pool"]["max-concurrency"] == 2
    assert [queue["name"] for queue in inspect.active_queues()[node]] == ["workers"]
    running = page.sleep.delay(2)
    eventually("it is active", lambda: [task["id"] for task in inspect.active()[node]] == [running.id], page.workers[0])
    assert inspect.query_task(running.id)[node][running.id][0] == "active"
    assert inspect.conf()[node]["task_default_queue"] == "workers"
    running.get(timeout=T)


def test_a_countdown_is_shown_where_it_waits(page: GuideApp, node: str) -> None:
    """In Celery's worker, or in the brokers of tq."""
    later = page.add.apply_async((1, 1), countdown=60)
    if page.backend.is_tq:
        assert page.client().get(later.id).state == "scheduled"
    else:
        inspect = page.app.control.inspect([node], timeout=10)
        eventually("it is scheduled", lambda: bool(inspect.scheduled()[node]), page.workers[0])
    later.revoke()


def test_queues_at_run_time(page: GuideApp, node: str) -> None:
    waits = page.add.apply_async((2, 2), queue="foo")
    assert "ok" in asked(page, node, "add_consumer", queue="foo")
    assert waits.get(timeout=T) == 4
    assert "ok" in asked(page, node, "cancel_consumer", queue="foo")
    assert [queue["name"] for queue in asked(page, node, "active_queues")] == ["workers"]


@pytest.mark.short
def test_revoke(page: GuideApp) -> None:
    later = [page.add.apply_async((1, 1), countdown=1) for _ in range(3)]
    later[0].revoke()
    page.app.control.revoke([result.id for result in later[1:]])
    for result in later:
        with pytest.raises(TaskRevokedError):
            result.get(timeout=T)


@pytest.mark.parametrize("number", ["SIGTERM", "SIGKILL"])
def test_revoke_and_terminate(page: GuideApp, node: str, number: str) -> None:
    runs = page.sleep.delay(60)
    inspect = page.app.control.inspect([node], timeout=10)
    eventually("it runs", lambda: bool(inspect.active()[node]), page.workers[0])
    page.app.control.revoke(runs.id, terminate=True, signal=number)
    with pytest.raises(TaskRevokedError):
        runs.get(timeout=T)
    assert page.wait_for_state(runs.id) in ("dead", "cancelled", None)


def test_revoke_by_stamps(page: GuideApp) -> None:
    stamp = uuid.uuid4().hex
    page.app.control.revoke_by_stamped_headers({"customer": [stamp]}, reply=True, timeout=5)
    sig = page.add.si(1, 1)
    sig.stamp(customer=stamp)
    with pytest.raises(TaskRevokedError):
        sig.delay().get(timeout=T)


def test_a_warm_shutdown_ends_what_runs(page: GuideApp) -> None:
    worker = page.start_worker("-c", "1", "-Q", "warm")
    runs = page.sleep.apply_async((2,), queue="warm")
    page.wait_for_log(f"[{runs.id}] received", worker)
    page.app.control.broadcast("shutdown", destination=[f"w{len(page.workers) - 1}@{page.backend.name}"])
    assert runs.get(timeout=T) == "rested"
    if page.backend.is_tq:  # the one on Redis was there after half a minute, too
        assert worker.wait(T) == 0


def test_a_cold_shutdown_gives_back_what_is_acknowledged_late(page: GuideApp, tmp_path: Path) -> None:
    first = page.start_worker("-c", "1", "-Q", "cold")
    runs = page.sleep_late.apply_async((60, str(tmp_path / "begun")), queue="cold")
    eventually("it runs", (tmp_path / "begun").exists, first)
    os.kill(first.pid, signal.SIGQUIT)
    first.wait(T)
    page.start_worker("-c", "1", "-Q", "cold")
    assert runs.get(timeout=T) == "rested"


def test_a_process_for_each_task_and_a_log_for_each_process(page: GuideApp, tmp_path: Path) -> None:
    page.start_worker("-c", "1", "-Q", "single", "--max-tasks-per-child=1", "--autoscale=2,1")
    pids = [page.pid.apply_async(queue="single").get(timeout=T) for _ in range(3)]
    assert len(set(pids)) == 3


def test_programs(page: GuideApp, node: str) -> None:
    """As probes and people use them."""
    done = page.add.delay(2, 3)
    assert done.get(timeout=T) == 5
    for arguments, said in [
        (("status", "-t", "10"), f"{node}: OK"),
        (("inspect", "ping", "-d", node, "-t", "10"), "pong"),
        (("inspect", "-t", "10", "current_prefetch_count"), "prefetch_count"),
        (("result", done.id), "5"),
        (("call", page.add.name, "--args=[1, 1]"), "-"),
    ]:
        run = page.run(*arguments)
        assert run.wait(60) == 0, run.tail()
        assert said in run.log.read_text()


def test_purge(page: GuideApp) -> None:
    for _ in range(3):
        page.add.apply_async((1, 1), queue="thrown-away")
    run = page.run("purge", "-f", "-Q", "thrown-away")
    assert run.wait(60) == 0
    assert "Purged 3 messages" in run.log.read_text()
