"""Applies what the embedded workers' files prove to their sessions.

The tasks of an exited worker need not wait for a lease. A worker that a debugger has stopped keeps its tasks. Any other
silent worker expires as usual, because a lock cannot tell a pause from a hang.
"""

from __future__ import annotations

import os

from tq.broker.leader.leases import LeaseTable
from tq.util.queue_directory import IS_DEBUGGED, IS_DRAINING, WORKERS, QueueDirectory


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
            if os.stat(directory.path(path)).st_size & IS_DEBUGGED:
                for session in sessions:
                    leases.extend_if_silent(session)
            continue
        with lock:
            for session in sessions:
                leases.expire_session(session, was_draining=bool(os.fstat(lock.descriptor).st_size & IS_DRAINING))
            if not sessions:
                directory.remove(path)
