"""The file through which an embedded queue's broker learns a worker's state (``queue_directory.py``)."""

import errno
import os
from contextlib import suppress
from typing import Final

from tq import portability
from tq.errors import ConfigError
from tq.util.queue_directory import IS_DRAINING, WORKERS, FileLock, QueueDirectory

ATTEMPTS_MAX: Final = 100


class Presence:
    """A worker's locked file. Any thread or signal handler may call the methods. Creating it raises ``ConfigError``.

    Attributes:
        lock: It must stay open while the worker can run tasks.
    """

    def __init__(self, directory: QueueDirectory, worker_name: str) -> None:
        name = f"{WORKERS}/{worker_name}"
        self._directory, self._name = directory, name
        self.lock = _lock(directory, name)

    def mark_draining(self) -> None:
        """Record that a kill from now on is not the tasks' fault, even if it also kills the broker."""
        with suppress(OSError):  # The directory was deleted or is unwritable, which the broker reports.
            if self.lock.descriptor >= 0:
                descriptor = self._directory.open(self._name, os.O_WRONLY)  # Another thread can close the lock's.
                try:
                    os.ftruncate(descriptor, IS_DRAINING)
                finally:
                    os.close(descriptor)


def _lock(directory: QueueDirectory, name: str) -> FileLock:
    try:
        with portability.guard_entry(directory.path(WORKERS)) as entry:
            os.makedirs(entry, 0o700, exist_ok=True)
        for _ in range(ATTEMPTS_MAX):
            lock = directory.open_lock(name)
            portability.lock_file(lock.descriptor, should_wait=True)
            if lock.is_at(directory.path(name)):
                return lock
            lock.close()  # The broker found the new file before it was locked, and deleted it.
        raise OSError(errno.ESTALE, "the file is replaced as soon as it is locked")
    except OSError as error:
        raise ConfigError(
            f"cannot create {directory.path(name)}: {error.strerror}. Check the permissions and the free disk space."
        ) from error
