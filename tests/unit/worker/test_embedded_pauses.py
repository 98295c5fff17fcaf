"""What an embedded broker concludes when a worker's process stops running."""

import os

import pytest

from tq.broker.embedded.main import check_worker_files
from tq.broker.leader.leases import LeaseTable
from tq.sim.clock import VirtualClock
from tq.util.queue_directory import QueueDirectory
from tq.worker.embedded.worker import Presence

SESSION, TASK = b"s" * 16, b"t" * 16


@pytest.mark.parametrize("is_draining", [False, True])
@pytest.mark.parametrize("is_alive", [False, True])
def test_silent_worker_keeps_its_task_only_if_it_is_alive(tmp_path, is_alive, is_draining):
    directory, clock = QueueDirectory(str(tmp_path)), VirtualClock()
    leases = LeaseTable(clock, 3_000, 3_000)
    leases.open_session(SESSION, "worker", ["work"], ["default"])
    leases.add_leases(SESSION, 1, [TASK])
    presence = Presence(directory, "worker")
    (tmp_path / "workers" / "._worker").write_text("metadata")
    with presence.lock:
        if is_draining:
            presence.mark_draining()
        if not is_alive:
            presence.lock.close()
        for _ in range(20):
            clock.advance_ms(500)
            check_worker_files(directory, leases)
            expired = leases.expired_sessions(10), leases.expired_leases(10)
    assert expired == (([], []) if is_alive else ([SESSION], [[TASK, 1]]))
    assert leases.sessions[SESSION].is_draining == (is_draining and not is_alive)
    assert sorted(os.listdir(tmp_path / "workers")) == ["._worker", "worker"]
