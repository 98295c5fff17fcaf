"""Monitoring and Management Guide."""

import threading
from typing import Any

import pytest

from tests.integration.celery_guide.conftest import GuideApp

TIMEOUT_S = 30
WORKER = ("-c", "2", "-E")
ROLE = "worker,viewer"  # The test receives events.


@pytest.mark.short
def test_events_in_real_time(page: GuideApp) -> None:
    state = page.app.events.State()
    failed: list[Any] = []
    sent: list[Any] = []

    def on_event(event: dict[str, Any]) -> None:
        state.event(event)
        if event["type"] == "task-failed":
            failed.append(state.tasks.get(event["uuid"]))
            receiver.should_stop = True

    with page.app.connection() as connection:
        receiver = page.app.events.Receiver(connection, handlers={"*": on_event})
        timer = threading.Timer(0.5, lambda: sent.extend([page.add.delay(1, 1), page.fail.delay()]))
        timer.start()
        receiver.capture(limit=None, timeout=TIMEOUT_S, wakeup=True)
    timer.join()
    (task,) = failed
    assert (task.uuid, task.name, task.state) == (sent[1].id, page.fail.name, "FAILURE")
    assert "ValueError" in task.exception
    assert [worker.alive for worker in state.workers.values()] == [True]


def test_a_camera(page: GuideApp) -> None:
    camera = page.run("events", "-c", f"{page.program.__name__}:Camera", "--frequency=0.5")
    for _ in range(100):
        page.add.delay(1, 1).get(timeout=TIMEOUT_S)
        if "tasks, 1 workers" in camera.log.read_text():
            break
    page.wait_for_log("tasks, 1 workers", camera)


def test_a_dump(page: GuideApp) -> None:
    dump = page.run("events", "--dump")
    page.wait_for_log("heartbeat", dump)
