"""The lock through which an embedded queue's broker learns that a worker has exited (``queue_directory.py``)."""

from __future__ import annotations

import os
from contextlib import suppress

from tq import portability
from tq.errors import ConfigError
from tq.system.queue_directory import WORKERS, FileLock, QueueDirectory


def lock_presence(directory: QueueDirectory, worker_name: str) -> FileLock:
    """Return the worker's lock, which must stay open while it can run tasks. Raises ``ConfigError``."""
    name = f"{WORKERS}/{worker_name}"
    try:
        os.makedirs(directory.path(WORKERS), 0o700, exist_ok=True)
        while True:
            lock = directory.open_lock(name)
            portability.lock_file(lock.descriptor, should_wait=True)
            if lock.is_at(directory.path(name)):
                return lock
            lock.close()  # The broker found the new file before it was locked, and deleted it.
    except OSError as error:
        raise ConfigError(
            f"cannot create {directory.path(name)}: {error.strerror}. Check the permissions and the free disk space."
        ) from error


def mark_draining(lock: FileLock) -> None:
    """Record that a kill from now on is not the tasks' fault, even if it also kills the broker."""
    with suppress(OSError):  # The worker has already stopped.
        os.ftruncate(lock.descriptor, 1)
