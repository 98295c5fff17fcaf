"""Makes LMDB commits durable on another thread, and reverts a commit that a crash may have left incomplete.

An LMDB file starts with two *headers* (LMDB's meta pages), which describe the last two commits. A commit overwrites the
older header, and never changes a page that the newer one refers to. LMDB normally syncs twice inside a commit, so that
the new header reaches the disk after its pages. That would block the event loop, and a write transaction cannot move to
another thread. The store therefore commits without syncing, and maintains these invariants instead:

- ``CommitSync`` syncs the data file, and then stores the newest header in the file ``synced``.
- Every commit waits for such a job. From the first commit on, ``synced`` therefore equals one of the two headers,
  and all of that header's pages are intact on the disk.
- If ``synced`` equals the older header at startup, the newer one may refer to pages that were never written. It is
  replaced with a renumbered copy of the older one. The journal supplies the entries that the lost commit contained.
- If ``synced`` is missing or equals neither header, no commit was in progress. The file needs no checksum, because it
  is written only while the newest commit is durable.
- ``synced`` is removed at startup and on a clean close. The data file is then an ordinary LMDB file, which earlier
  releases can open.

Rejected alternatives:

- Committing on a thread. Reads would have to wait for both syncs, or return the state of an earlier checkpoint.
- Collecting changes in memory and writing them on a thread. Every scan would have to merge two sorted sources.
"""

from contextlib import closing
from threading import Lock
from typing import Final

from tq.store import lmdb_file
from tq.store.lmdb_file import Header
from tq.system import Clock, Disk, File

SYNCED_NAME: Final = "synced"
_COPIES: Final = 2  # The header is stored twice, so that a flipped bit cannot hide an unsynced commit.


class CommitSync:
    """The job that makes the data file's newest commit durable.

    Attributes:
        error: Why the job failed, or None. A failed sync must not be retried.
        duration_ms: How long the whole job took.
        latency_ms: How long the sync of the small file took, which does not depend on the size of the commit.
    """

    def __init__(self, disk: Disk, directory: str, data_file: File, header: Header, clock: Clock) -> None:
        self._disk = disk
        self._directory = directory
        self._data_file = data_file
        self._header = header
        self._clock = clock
        self._lock = Lock()
        self._has_run = False
        self.error: OSError | None = None
        self.duration_ms = self.latency_ms = 0.0

    def run(self) -> None:
        """Run the job on any thread. A second call only waits until the first has finished."""
        with self._lock:
            if self._has_run:
                return
            started_s = self._clock.monotonic_s()
            try:
                self._data_file.sync()
                self._store_header()
            except OSError as error:
                self.error = error
            self.duration_ms = (self._clock.monotonic_s() - started_s) * 1000
            self._has_run = True

    def _store_header(self) -> None:
        path = f"{self._directory}/{SYNCED_NAME}"
        is_new = not self._disk.exists(path)
        with closing(self._disk.open(path, create=is_new)) as file:
            started_s = self._clock.monotonic_s()
            file.write(0, self._header.fields * _COPIES)
            file.sync()
            self.latency_ms = (self._clock.monotonic_s() - started_s) * 1000
        if is_new:
            self._disk.sync_directory(self._directory)


def revert_unsynced_commit(disk: Disk, directory: str, data_file: File, older: Header, newer: Header) -> None:
    """Make the older header the current one if the newer one is not known to be durable. Raises OSError.

    The caller must sync the data file before it calls ``forget_synced_header``.
    """
    if is_last_synced(disk, directory, older):
        data_file.write(newer.offset, older.renumbered(older.commit_id - 1))


def is_last_synced(disk: Disk, directory: str, header: Header) -> bool:
    """Return whether the file ``synced`` contains this header. Raises OSError."""
    path = f"{directory}/{SYNCED_NAME}"
    if not disk.exists(path):
        return False
    with closing(disk.open(path)) as file:
        return header.fields in file.read(0, lmdb_file.HEADER_BYTES * _COPIES)


def forget_synced_header(disk: Disk, directory: str) -> None:
    """Durably remove the file ``synced``. The newest commit must be durable. Raises OSError."""
    path = f"{directory}/{SYNCED_NAME}"
    if disk.exists(path):
        disk.remove(path)
    disk.sync_directory(directory)  # A killed process may have removed the file without syncing.
