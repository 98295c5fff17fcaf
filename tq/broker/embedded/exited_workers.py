"""Ends the sessions of embedded workers that have provably exited, so that their tasks need not wait for a lease."""

from __future__ import annotations

import os

from tq.broker.leader.leases import LeaseTable
from tq.system.queue_directory import WORKERS, QueueDirectory


def expire_exited_workers(directory: QueueDirectory, leases: LeaseTable) -> None:
    """Expire the sessions of each worker whose lock is free, and delete its file once they have ended."""
    try:
        names = os.listdir(directory.path(WORKERS))
    except FileNotFoundError:
        return
    for name in names:
        path = f"{WORKERS}/{name}"
        if (lock := directory.try_lock(path)) is None:
            continue
        with lock:
            sessions = [session for session, worker in leases.sessions.items() if worker.name == name]
            for session in sessions:
                leases.expire_session(session, was_draining=os.fstat(lock.descriptor).st_size > 0)
            if not sessions:
                os.unlink(directory.path(path))
