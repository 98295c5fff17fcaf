"""Applies what the embedded workers' files prove to their sessions.

The tasks of an exited worker need not wait for a lease. A silent worker that still holds its lock keeps its tasks,
because it continues them after a pause. A lock cannot tell a pause from a hang, but the tasks' timeouts still apply.
"""

from __future__ import annotations

import os

from tq.broker.leader.leases import LeaseTable
from tq.util.queue_directory import IS_DRAINING, WORKERS, QueueDirectory


def check_worker_files(directory: QueueDirectory, leases: LeaseTable) -> None:
    """Expire or extend each worker's sessions, and delete an exited worker's file once they have ended."""
    try:
        names = [name for name in os.listdir(directory.path(WORKERS)) if not name.startswith(".")]
    except FileNotFoundError:
        return
    for name in names:
        path = f"{WORKERS}/{name}"
        sessions = [session for session, worker in leases.sessions.items() if worker.name == name]
        if (lock := directory.try_lock(path)) is None:
            for session in sessions:
                leases.extend_if_silent(session)
            continue
        with lock:
            for session in sessions:
                leases.expire_session(session, was_draining=bool(os.fstat(lock.descriptor).st_size & IS_DRAINING))
            if not sessions:
                directory.remove(path)
