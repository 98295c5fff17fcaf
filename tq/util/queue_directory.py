"""The files through which the processes of an embedded queue coordinate. Every release must keep their meaning.

No process owns the broker. The kernel releases these locks however a process ends, also across PID namespaces:

- Every user shares ``users.lock``. The broker exits when it can take that lock exclusively.
- The broker holds ``broker.lock``. Any user that finds it free starts a broker.
- A new broker inherits ``start.lock`` from that user and holds it until it serves, so only one starts at a time.
- Each embedded worker holds ``workers/NAME``. A free lock proves that the worker has exited. The file's size is a
  set of flags, so changing them needs no disk space.

The socket appears when the broker is ready. A broker exits when its socket is deleted, so a successor can take over.
"""

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, Self
from weakref import WeakSet

from tq import portability

USERS_LOCK: Final = "users.lock"
BROKER_LOCK: Final = "broker.lock"
START_LOCK: Final = "start.lock"
PROBLEMS_LOCK: Final = "problems.lock"  # Its holder logs the queue's problems.
WORKERS: Final = "workers"
SOCKET: Final = "queue.sock"
LOG: Final = "broker.log"
RECORD: Final = "broker.json"
ADMIN_KEY: Final = "admin.key"
IDENTITY: Final = "identity"  # Every broker's data directory has this file.
READY: Final = "ready"  # A starting broker writes either this word or its error to standard output.

IS_DRAINING: Final = 1  # The worker has started a graceful shutdown.

WINDOW_VARIABLE: Final = "TQ_CLUSTER__DOWNGRADE_WINDOW_MS"
SETTING_PREFIXES: Final = (WINDOW_VARIABLE, "TQ_LEASES__", "TQ_LIMITS__", "TQ_LOG__", "TQ_RETENTION__", "TQ_STORAGE__")


class FileLock:
    """An open file that holds a lock. A forked process does not keep it."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        _open_locks.add(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def is_at(self, path: str) -> bool:
        """Return whether the path still leads to the locked file."""
        try:
            return os.path.samestat(os.fstat(self.descriptor), os.stat(path))
        except FileNotFoundError:
            return False

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


class BrokerRecord(NamedTuple):
    """The description of the broker that served the directory last.

    A new field needs a default for older records.

    Attributes:
        settings: Its ``TQ_SECTION__KEY`` variables. They are stored because any command can start the next broker,
            which must not purge tasks under the default retention.
        format: The newest log format that it supports.
        term: The Raft term in which it started to serve.
        upgraded_ms: The Unix time at which the downgrade window began, or 0 if it has not.
        paths: The latest locations of the directory, newest first. Waiting outbox rows can name an earlier one.
    """

    version: str = ""
    settings: Mapping[str, str] = {}
    format: int = 0
    term: int = 0
    upgraded_ms: int = 0
    paths: Sequence[str] = ()

    def encode(self) -> bytes:
        return json.dumps(self._asdict()).encode()

    def merge_settings(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the stored settings, updated from the environment. An empty value restores the default."""
        merged = {**self.settings, **environ}
        return {name: value for name, value in merged.items() if value and name.startswith(SETTING_PREFIXES)}


class QueueDirectory(NamedTuple):
    """An embedded queue's directory. The methods raise ``OSError``."""

    root: str

    def path(self, name: str) -> str:
        return os.path.join(self.root, name)

    def make_private(self) -> None:
        with suppress(PermissionError):  # A mounted volume can belong to root. Each file is created private too.
            portability.make_directory_private(self.root)

    def open(self, name: str, flags: int) -> int:
        return portability.open_guarded(self.path(name), flags)

    def open_log(self) -> int:
        return self.open(LOG, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def remove(self, name: str) -> None:
        with portability.guard_entry(self.path(name)) as entry:
            os.unlink(entry)

    def open_lock(self, name: str) -> FileLock:
        # NFS needs a writable descriptor for an exclusive lock. Only creating a queue may create `USERS_LOCK`.
        return FileLock(self.open(name, os.O_RDWR | (0 if name == USERS_LOCK else os.O_CREAT)))

    def try_lock(self, name: str, *, is_shared: bool = False) -> FileLock | None:
        """Lock a file, or return None if another holder prevents that."""
        lock = self.open_lock(name)
        try:
            portability.lock_file(lock.descriptor, is_shared=is_shared)
        except OSError as error:
            lock.close()
            if isinstance(error, BlockingIOError):
                return None
            raise
        return lock

    def can_lock(self, name: str, *, is_shared: bool = False) -> bool:
        if (lock := self.try_lock(name, is_shared=is_shared)) is not None:
            lock.close()
        return lock is not None

    def read_record(self) -> BrokerRecord:
        """Return the stored record, or an empty one if there is none."""
        try:
            with open(self.path(RECORD), "rb") as file:
                fields = json.load(file)
            return BrokerRecord(**{name: value for name, value in fields.items() if name in BrokerRecord._fields})
        except FileNotFoundError:
            return BrokerRecord()
        except (ValueError, AttributeError) as error:
            raise OSError(f"{self.path(RECORD)} is corrupt. Delete it, which resets the broker's settings") from error


def _close_inherited_locks() -> None:
    for lock in list(_open_locks):
        lock.close()


_open_locks: Final[WeakSet[FileLock]] = WeakSet()
portability.call_in_forked_child(_close_inherited_locks)
