"""The private directory in which a worker's processes store the application's Prometheus metrics.

prometheus_client selects its multiprocess mode when it is imported, if ``PROMETHEUS_MULTIPROC_DIR`` is set. This module
therefore does not import prometheus_client.

A directory that the user has configured is never used. It usually belongs to a web server, whose endpoint would then
report the worker's metrics a second time, and whose start script empties the directory.

A worker locks its directory. If the worker is killed, the next worker of the same user finds the directory unlocked and
deletes it.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from tq import portability
from tq.errors import ConfigError
from tq.worker.log import get_log

VARIABLE: Final = "PROMETHEUS_MULTIPROC_DIR"
PREFIX: Final = "tq-worker-metrics-"


@contextmanager
def multiprocess_directory() -> Iterator[Path]:
    """Create the directory, and make this process and its children use it. Delete it on exit.

    Raises:
        ConfigError: The directory cannot be created.
    """
    try:
        directory, lock = _create_locked()
    except OSError as error:
        raise ConfigError(
            f"--metrics needs a temporary directory, but cannot create one: {error}. Set TMPDIR to a writable directory"
        ) from error
    owner = os.getpid()
    try:
        _delete_abandoned(directory.parent)
        configured = os.environ.get(VARIABLE)
        if configured and not Path(configured).name.startswith(PREFIX):  # A restarted worker inherits its old value.
            get_log().info(f"ignoring {VARIABLE}, because --metrics uses a private directory", ignored=configured)
        os.environ[VARIABLE] = str(directory)
        values = sys.modules.get("prometheus_client.values")
        if values is not None:  # Automatic instrumentation has imported the library before tq started.
            vars(values)["ValueClass"] = values.get_value_class()
        yield directory
    finally:
        if os.getpid() == owner:  # A process that the app forked during its import may exit through here too.
            shutil.rmtree(directory, ignore_errors=True)  # The next worker deletes anything that remains.
            os.close(lock)


def _create_locked() -> tuple[Path, int]:
    """Create a directory, and return it with the descriptor that holds its lock.

    The directory gets its final name only after it is locked, so that another worker never considers it abandoned.
    """
    unlocked = Path(tempfile.mkdtemp(prefix=f".{PREFIX}"))
    lock = os.open(unlocked, os.O_RDONLY)
    portability.lock_exclusively(lock)
    return unlocked.rename(unlocked.with_name(unlocked.name.removeprefix("."))), lock


def _delete_abandoned(parent: Path) -> None:
    """Delete this user's metrics directories that no process has locked."""
    for directory in parent.glob(f"{PREFIX}*"):
        with suppress(OSError):  # The directory is locked, or another worker is deleting it.
            if directory.lstat().st_uid == os.getuid():
                descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                try:
                    portability.lock_exclusively(descriptor)
                    shutil.rmtree(directory)
                finally:
                    os.close(descriptor)
