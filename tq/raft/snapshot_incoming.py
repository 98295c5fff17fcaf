"""Stores the parts of an incoming snapshot, without making the event loop wait for the disk.

- Parts are queued, and a background job appends them to the file and syncs it periodically. While the queue is full,
  parts get no response, which pauses the leader. A transfer resumes from the last offset that is certainly synced, even
  after a restart.
- **Without enough disk space, the node rejects parts and keeps running.** It responds with its current offset, and the
  leader retries at each heartbeat. This is safe because no part is trusted before the whole digest is verified. If a
  write or sync finds the disk full, the whole file is deleted, because its contents are unknown after a failed sync and
  the log needs the space.
- The node needs the snapshot's size in free space, because the file itself becomes the new store. A small margin is
  left for the entries that arrive during the installation.
"""

import errno
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import attrs

from tq import limits
from tq.raft.snapshots import (
    COMPLETE_SUFFIX,
    DIRECTORY,
    PARTIAL_SUFFIX,
    SnapshotId,
    complete_path,
    new_digest,
    read_chunks,
)
from tq.system import Disk, File

DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
QUEUE_BYTES_MAX: Final = 16 * limits.MIB
MARGIN_BYTES_MAX: Final = 64 * limits.MIB


class JobRunner(Protocol):
    """Runs one job at a time outside the event loop. ``poll`` returns True, or raises, when the job has finished."""

    def start(self, job: Callable[[], None]) -> None: ...
    def poll(self) -> bool: ...
    def close(self) -> None: ...


class _PartialFile:
    """The file of a snapshot that is being received. ``open``, ``write_queued`` and ``publish`` are background jobs.

    Attributes:
        queue: The parts that are not written yet. The event loop appends, and the job removes.
        received_bytes: The bytes that are written or queued, or None until the file is open.
        written_bytes: The bytes that have left the queue. The trailer is not written to the file.
        is_intact: Whether the whole file matches the digest, or None until it is written and synced.
    """

    def __init__(self, disk: Disk, snapshot_id: SnapshotId) -> None:
        self.id = snapshot_id
        self.queue: deque[bytes] = deque()
        self.received_bytes: int | None = None
        self.written_bytes = 0
        self.is_intact: bool | None = None
        self.is_cancelled = False
        self._disk = disk
        self._path = f"{DIRECTORY}/{snapshot_id.name}{PARTIAL_SUFFIX}"
        self._file: File | None = None
        self._digest = new_digest()
        self._expected_digest = b"" if snapshot_id.has_trailer else snapshot_id.digest
        self._synced_bytes = 0

    def open(self) -> None:
        """Open or create the file, and delete the partly received files of other snapshots.

        An existing file lets an interrupted transfer resume. Its end may not have been synced, so the file is shortened
        by the most data that can be unsynced: one sync interval plus one part.
        """
        disk = self._disk
        disk.make_directory(DIRECTORY)
        disk.sync_directory()
        _remove_partial_files(disk, keep=self._path)
        is_new = not disk.exists(self._path)
        self._file = file = disk.open(self._path, create=is_new)
        if is_new:
            disk.sync_directory(DIRECTORY)
        file_size = file.size()
        # A file that is larger than the snapshot cannot be valid, so none of it is kept.
        unsynced_bytes = limits.SNAPSHOT_SYNC_BYTES + limits.SNAPSHOT_PART_BYTES
        size = 0 if file_size > self.id.state_bytes else max(0, file_size - unsynced_bytes)
        if size < file_size:
            file.truncate(size)
        for chunk in read_chunks(file, size):
            if self.is_cancelled:
                return
            self._digest.update(chunk)
        self.received_bytes = self.written_bytes = self._synced_bytes = size

    def write_queued(self) -> None:
        assert self._file is not None
        while self.queue and not self.is_cancelled:
            data = self.queue.popleft()
            room = max(0, self.id.state_bytes - self.written_bytes)
            if state := data[:room]:
                self._file.append(state)
                self._digest.update(state)
            self._expected_digest += data[room:]
            self.written_bytes += len(data)
            is_last = self.written_bytes == self.id.size
            if is_last or self.written_bytes - self._synced_bytes >= limits.SNAPSHOT_SYNC_BYTES:
                self._file.sync()
                self._synced_bytes = self.written_bytes
            if is_last:
                self.is_intact = self._digest.digest() == self._expected_digest

    @property
    def complete_id(self) -> SnapshotId:
        """The ID of the file's contents, once it is intact."""
        return attrs.evolve(self.id, size=self.id.state_bytes, digest=self._expected_digest)

    def publish(self) -> None:
        """Durably mark the snapshot as complete."""
        self.close()
        self._disk.rename(self._path, complete_path(self.complete_id))
        self._disk.sync_directory(DIRECTORY)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class IncomingSnapshot:
    """The storage for a snapshot that this node receives. Its methods raise OSError, which stops the node.

    Attributes:
        background: Runs the disk operations. Without a runner, they run immediately.
        complete_id: the id of a durable snapshot that must be installed, or None.
        rejection: a human-readable reason why the last part was rejected, or None.
    """

    def __init__(self, disk: Disk, complete_id: SnapshotId | None = None) -> None:
        self.background: JobRunner | None = None
        self.complete_id = complete_id
        self.rejection: str | None = None
        self._disk = disk
        self._partial: _PartialFile | None = None
        self._publishing_id: SnapshotId | None = None
        self._jobs: deque[Callable[[], None]] = deque()  # The jobs that have not started, in order.
        self._is_running = False
        names = [name for name in disk.list(DIRECTORY) if name.endswith(PARTIAL_SUFFIX)]
        self._may_have_partial_file = bool(names)
        self._interrupted_id: SnapshotId | None = None  # The partial file that the previous process left.
        with suppress(IndexError, ValueError):  # A file with an invalid name is deleted like any outdated one.
            self._interrupted_id = SnapshotId.from_name(names[-1].removesuffix(PARTIAL_SUFFIX))

    @property
    def path(self) -> str:
        """The path of the complete snapshot."""
        assert self.complete_id is not None
        return complete_path(self.complete_id)

    @property
    def partial_id(self) -> SnapshotId | None:
        """The snapshot that is partly received, possibly by the previous process."""
        return self._interrupted_id if self._partial is None else self._partial.id

    @property
    def progress(self) -> tuple[int, int] | None:
        """The received and total bytes of the snapshot being received, or None."""
        file = self._partial
        return None if file is None else (file.received_bytes or 0, file.id.size)

    @property
    def is_busy(self) -> bool:
        return self._partial is not None or self._is_running or bool(self._jobs)

    @property
    def is_received(self) -> bool:
        """Whether the whole snapshot is written, synced and intact, so that ``publish`` may be called."""
        return self._partial is not None and self._partial.is_intact is True

    @property
    def is_publishing(self) -> bool:
        return self._publishing_id is not None

    def write_part(self, snapshot_id: SnapshotId, offset: int, data: bytes) -> int | None:
        """Queue a part if it is the next one and the disk has space, and return the next offset to send.

        The result is None if the response must wait for the disk. It falls back to 0 if the disk has filled up, or if
        the whole file does not match its digest.
        """
        self.poll()
        if self._partial is None or self._partial.id != snapshot_id:
            self._close_partial()
            self._partial, self._may_have_partial_file = _PartialFile(self._disk, snapshot_id), True
            self._jobs.append(self._partial.open)
            self.poll()
        file = self._partial
        if file is not None and file.received_bytes is not None:
            is_next = data and offset == file.received_bytes and offset + len(data) <= snapshot_id.size
            # After the responses stop, the leader still sends the parts that its window allows.
            has_room = self._queued_bytes < QUEUE_BYTES_MAX + limits.SNAPSHOT_PARTS_MAX * limits.SNAPSHOT_PART_BYTES
            if is_next and has_room and self._check_free_space(file):
                file.queue.append(data)
                file.received_bytes += len(data)
                self.poll()
        if file is None or file.is_cancelled:
            return 0
        return file.received_bytes if self._queued_bytes < QUEUE_BYTES_MAX else None

    def publish(self) -> None:
        """Start marking the received snapshot as complete. ``complete_id`` is set when that is durable."""
        assert self._partial is not None
        self._jobs.append(self._partial.publish)
        self._publishing_id, self._partial, self._may_have_partial_file = self._partial.complete_id, None, False
        self.poll()

    def abandon(self) -> None:
        """Delete the partly received snapshot, if any, because the log can continue without it."""
        self.rejection = None
        if self._may_have_partial_file:
            self._discard_partial()
            self.poll()

    def on_installed(self) -> None:
        """Delete the installed snapshot and any older ones. A newer partial snapshot is kept.

        A file that reappears after a power loss is harmless, because the store and the log already include it.
        """
        assert self.complete_id is not None
        self._jobs.append(partial(_remove_complete_files, self._disk, self.complete_id.index))
        self.complete_id = None
        self.poll()

    def poll(self) -> None:
        """Collect the result of the running job, and start the next one."""
        while self._finish_job() and (job := self._take_job()) is not None:
            if self.background is None:
                self._run(job)
            else:
                self.background.start(job)
                self._is_running = True
                return

    def close(self) -> None:
        """Wait for the running job, and close the partial file. The file is kept, so that the transfer can resume."""
        file, self._partial = self._partial, None
        if file is not None:
            file.is_cancelled = True
        if self.background is not None:
            self.background.close()
        if file is not None:
            file.close()

    @property
    def _queued_bytes(self) -> int:
        file = self._partial
        return 0 if file is None or file.received_bytes is None else file.received_bytes - file.written_bytes

    def _finish_job(self) -> bool:
        """Return whether no job is running."""
        if self._is_running:
            self._run(self._poll_background)
        return not self._is_running

    def _poll_background(self) -> None:
        assert self.background is not None
        self._is_running = False  # This stays False if the job has failed.
        self._is_running = not self.background.poll()

    def _run(self, step: Callable[[], None]) -> None:
        """Call ``step``, and restart the transfer if it reports a full disk."""
        try:
            step()
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS or self.is_publishing:
                raise
            if self._partial is not None:
                self.rejection = f"the disk filled up while receiving a snapshot of {self._partial.id.size} bytes"
                self._discard_partial()

    def _take_job(self) -> Callable[[], None] | None:
        """Return the next job, or None if there is nothing to do. No job may be running."""
        if self._partial is not None and self._partial.is_intact is False:
            self._discard_partial()
        if self._jobs:
            return self._jobs.popleft()
        if self._publishing_id is not None:
            self.complete_id, self._publishing_id = self._publishing_id, None
        return self._partial.write_queued if self._partial is not None and self._partial.queue else None

    def _close_partial(self) -> None:
        self._interrupted_id = None
        if self._partial is not None:
            self._partial.is_cancelled = True
            self._jobs.append(self._partial.close)
            self._partial = None

    def _discard_partial(self) -> None:
        self._close_partial()
        self._jobs.append(partial(_remove_partial_files, self._disk))
        self._may_have_partial_file = False

    def _check_free_space(self, file: _PartialFile) -> bool:
        """Return whether the disk can hold the rest of the snapshot, and set or clear ``rejection`` accordingly."""
        size = file.id.size
        need_bytes = size - file.written_bytes + min(size // 10, MARGIN_BYTES_MAX)
        free_bytes = self._disk.free_bytes()
        self.rejection = None
        if free_bytes < need_bytes:
            self.rejection = (
                f"a snapshot of {size} bytes needs {need_bytes} bytes of disk space, but only {free_bytes} are free"
            )
        return self.rejection is None


def _remove_partial_files(disk: Disk, keep: str = "") -> None:
    for name in disk.list(DIRECTORY):
        if name.endswith(PARTIAL_SUFFIX) and f"{DIRECTORY}/{name}" != keep:
            disk.remove(f"{DIRECTORY}/{name}")


def _remove_complete_files(disk: Disk, index_max: int) -> None:
    for name in disk.list(DIRECTORY):
        if (
            name.endswith(COMPLETE_SUFFIX)
            and SnapshotId.from_name(name.removesuffix(COMPLETE_SUFFIX)).index <= index_max
        ):
            disk.remove(f"{DIRECTORY}/{name}")
    disk.sync_directory(DIRECTORY)
