"""What an embedded worker and its broker conclude when the worker's process stops running."""

import os
import sys
from types import SimpleNamespace

import pytest

from tq.broker.embedded.worker_files import check_worker_files
from tq.broker.leader.leases import LeaseTable
from tq.sim.clock import VirtualClock
from tq.util.queue_directory import QueueDirectory
from tq.worker.embedded.pauses import PauseDetector
from tq.worker.embedded.presence import Presence

SESSION, TASK = b"s" * 16, b"t" * 16
SLACK_MS = 15_000


@pytest.mark.parametrize("is_draining", [False, True])
@pytest.mark.parametrize("is_alive", [False, True])
@pytest.mark.parametrize("debugger", [None, "pydevd"])
def test_silent_worker_keeps_its_task_only_if_it_is_alive_and_debugged(
    tmp_path, monkeypatch, debugger, is_alive, is_draining
):
    directory, clock = QueueDirectory(str(tmp_path)), VirtualClock()
    leases = LeaseTable(clock, 3_000, 3_000)
    leases.open_session(SESSION, "worker", ["work"], ["default"])
    leases.add_leases(SESSION, 1, [TASK])
    presence = Presence(directory, "worker")
    (tmp_path / "workers" / "._worker").write_text("metadata")
    with presence.lock:
        monkeypatch.setattr(sys, "monitoring", SimpleNamespace(DEBUGGER_ID=0, get_tool={0: debugger}.get), False)
        presence.report()
        if is_draining:
            presence.mark_draining()
        if not is_alive:
            presence.lock.close()
        for _ in range(20):
            clock.advance_ms(500)
            check_worker_files(directory, leases)
            expired = leases.expired_sessions(10), leases.expired_leases(10)
    assert expired == (([], []) if debugger and is_alive else ([SESSION], [[TASK, 1]]))
    assert leases.sessions[SESSION].is_draining == (is_draining and not is_alive)
    assert sorted(os.listdir(tmp_path / "workers")) == ["._worker", "worker"]


def create_attempt(is_lost):
    return SimpleNamespace(id=TASK, fence=1, is_abandoned=is_lost, context=SimpleNamespace(lost=is_lost))


@pytest.mark.parametrize(
    ("was_seen", "is_lost", "is_reported"),
    [
        pytest.param(False, True, True, id="it began just before the pause"),
        pytest.param(False, False, False, id="it began just after the pause"),
        pytest.param(True, True, False, id="it was lost before the pause"),
    ],
)
def test_first_poll_after_a_pause_judges_an_attempt_that_had_no_lease_before(was_seen, is_lost, is_reported):
    detector, running = PauseDetector(99_750), [create_attempt(is_lost)]
    assert not detector.poll(100_000, SESSION, running if was_seen else [], SLACK_MS)
    assert detector.poll(145_000, b"new", running, SLACK_MS) == is_reported


@pytest.mark.parametrize(
    ("pause_ms", "has_task", "later_session", "is_lost", "reports"),
    [
        pytest.param(45_000, True, b"new", False, 1, id="the session expired"),
        pytest.param(45_000, True, SESSION, True, 1, id="only the lease expired"),
        pytest.param(45_000, True, SESSION, False, 0, id="the broker waited or was paused too"),
        pytest.param(45_000, False, b"new", False, 0, id="idle"),
        pytest.param(250, True, b"new", True, 0, id="the queue was restored"),
    ],
)
def test_pause_is_reported_once_if_it_cost_a_lease(pause_ms, has_task, later_session, is_lost, reports):
    detector, attempt = PauseDetector(99_750), create_attempt(is_lost=False)
    running = [attempt] if has_task else []
    assert not detector.poll(100_000, SESSION, running, SLACK_MS)
    now_ms = 100_000 + pause_ms
    assert not detector.poll(now_ms, SESSION, running, SLACK_MS)
    assert detector.is_suspect(TASK) == (has_task and pause_ms >= SLACK_MS)
    attempt.context.lost = is_lost
    assert sum(detector.poll(now_ms + ms, later_session, [], SLACK_MS) for ms in range(250, 20_000, 250)) == reports
    assert not detector.poll(now_ms + 20_000, b"later", [], SLACK_MS)
    assert not detector.is_suspect(TASK)
