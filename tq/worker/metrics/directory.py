"""The private directory in which a worker's processes store the application's Prometheus metrics.

prometheus_client selects its multiprocess mode when it is imported, if ``PROMETHEUS_MULTIPROC_DIR`` is set. This module
therefore does not import prometheus_client.

A directory that the user has configured is never used. It usually belongs to a web server, whose endpoint would then
report the worker's metrics a second time, and whose start script empties the directory.

A worker locks its directory. If the worker is killed, the next worker of the same user finds the directory unlocked and
deletes it.
"""

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from tq import portability
from tq.attempt.logger import get_log
from tq.errors import ConfigError

VARIABLE: Final = "PROMETHEUS_MULTIPROC_DIR"
PREFIX: Final = "tq-worker-metrics-"


class MetricsDirectory:
    """A new temporary directory that this process has locked."""

    def __init__(self) -> None:
        """Create the directory. Raises OSError.

        It gets its final name only after it is locked, so that another worker never considers it abandoned.
        """
        # The leading dot hides the directory from other workers' searches, and the rename below removes it.
        unlocked = Path(tempfile.mkdtemp(prefix=f".{PREFIX}"))
        self._lock = _lock_own_directory(unlocked)
        self.path = unlocked.rename(unlocked.with_name(unlocked.name.removeprefix(".")))

    def restore(self) -> None:
        """Create and lock the directory again if another program has deleted it. Raises OSError.

        Without the directory, every new child process would fail to import an app that defines a metric.
        """
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        if not os.path.samestat(self.path.lstat(), os.fstat(self._lock)):
            stale_lock, self._lock = self._lock, _lock_own_directory(self.path)
            os.close(stale_lock)
            get_log().warning(
                "the metrics directory was deleted, so the application's metrics are incomplete",
                directory=str(self.path),
                hint="set TMPDIR to a directory that no other program cleans, and restart the worker",
            )

    def delete(self) -> None:
        """Delete the directory and release its lock. The next worker deletes anything that remains."""
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._lock)


@contextmanager
def multiprocess_directory() -> Iterator[MetricsDirectory]:
    """Create the directory, and make this process and its children use it. Delete it on exit.

    Raises:
        ConfigError: The directory cannot be created.
    """
    try:
        directory = MetricsDirectory()
    except OSError as error:
        raise ConfigError(
            f"--metrics needs a temporary directory, but cannot create one: {error}. Set TMPDIR to a writable directory"
        ) from error
    owner = os.getpid()
    configured = os.environ.get(VARIABLE)
    if configured and Path(configured).name.startswith(PREFIX):  # A forced restart has left the worker's old value.
        configured = None
    try:
        _delete_abandoned(directory.path.parent)
        if configured:
            get_log().info(f"ignoring {VARIABLE}, because --metrics uses a private directory", ignored=configured)
        os.environ[VARIABLE] = str(directory.path)
        values = sys.modules.get("prometheus_client.values")
        if values is not None:  # Automatic instrumentation has imported the library before tq started.
            # The library chose how to store metrics when it was imported, before the variable was set. Make it choose
            # again.
            vars(values)["ValueClass"] = values.get_value_class()
        yield directory
    finally:
        if os.getpid() == owner:  # A process that the app forked during its import may exit through here too.
            directory.delete()
            # After a restart, Django defines its apps' metrics before the worker has created a new directory.
            os.environ.pop(VARIABLE, None)
            if configured:
                os.environ[VARIABLE] = configured


def _lock_own_directory(path: Path) -> int:
    """Lock a directory, and return the descriptor that holds the lock.

    Raises:
        OSError: The directory is already locked, belongs to another user or is a symbolic link.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        if os.fstat(descriptor).st_uid != os.geteuid():
            raise PermissionError(f"{path} belongs to another user")
        portability.lock_exclusively(descriptor)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _delete_abandoned(parent: Path) -> None:
    for directory in parent.glob(f"{PREFIX}*"):
        with suppress(OSError):  # The directory is locked or another user's, or another worker is deleting it.
            lock = _lock_own_directory(directory)
            try:
                shutil.rmtree(directory)
            finally:
                os.close(lock)
