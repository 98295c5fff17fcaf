"""Snapshot identifiers, snapshot sources, and the on-disk storage of an incoming snapshot.

- A snapshot is the state after entry ``index``, as a byte stream whose format the store defines. Its size and digest
  are known before the first byte is sent, so it can be verified even if its parts came from different leaders.
- Parts are appended to a file whose name contains the whole snapshot id, and are synced periodically. A transfer
  resumes from the last offset that is certainly synced, even after a restart or a leader change.
- **A snapshot is complete once it is verified, synced and durably renamed.** The installation must then be finished:
  the log is reset to start after ``index``, the store installs the state, and the file is removed. A node that finds
  the file at startup performs the remaining steps (``recovery.py`` for the log, and the broker for the store).
- A snapshot that arrives corrupt was never acknowledged, so it is deleted and transferred again. One that is corrupted
  after it was complete stops the node.
- **Without enough disk space, the node rejects parts and keeps running.** It responds with its current offset, and the
  leader retries at each heartbeat. This is safe because no part is trusted before the whole digest is verified. If a
  write or sync finds the disk full, the whole file is deleted, because its contents are unknown after a failed sync and
  the log needs the space.
- The node requires free space of twice the snapshot's size, for the file and for the store that is built from it.
  Running out of space during the installation would stop the node.

The file names are:

    snapshot/<index>-<term>-<size>-<digest>.part    being received
    snapshot/<index>-<term>-<size>-<digest>.whole   complete, and waiting to be installed
"""

from __future__ import annotations

import errno
import hashlib
from typing import Protocol

import attrs

from tq import limits
from tq.errors import DataDamaged, StorageFailed
from tq.raft.log.damage_messages import describe_corruption
from tq.system import Disk, File

DIRECTORY = "snapshot"
DIGEST_BYTES = 32
_PARTIAL_SUFFIX, _COMPLETE_SUFFIX = ".part", ".whole"
DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})


@attrs.frozen
class SnapshotId:
    """The identity of a snapshot.

    Attributes:
        index, term: identify the last entry that the snapshot includes.
        size: its length in bytes.
        digest: the BLAKE2b-256 digest of its bytes.
    """

    index: int
    term: int
    size: int
    digest: bytes

    @property
    def name(self) -> str:
        """The snapshot's file name without a suffix. The index is zero-padded, so that names sort by log index."""
        return f"{self.index:020d}-{self.term}-{self.size}-{self.digest.hex()}"

    @classmethod
    def from_name(cls, name: str) -> SnapshotId:
        """Parse the result of ``name``. Raises ValueError."""
        index, term, size, digest = name.split("-")
        return cls(int(index), int(term), int(size), bytes.fromhex(digest))


class SnapshotSource(Protocol):
    """A snapshot that can be sent to peers. It must not change while it is offered."""

    @property
    def id(self) -> SnapshotId: ...
    def read(self, offset: int, count: int) -> bytes:
        """Return up to ``count`` bytes starting at ``offset``. Raises OSError."""
        ...


class FileSource:
    """A snapshot source that reads from a file."""

    def __init__(self, disk: Disk, path: str, snapshot_id: SnapshotId) -> None:
        self.id = snapshot_id
        self.path = path
        self._file = disk.open(path)

    def read(self, offset: int, count: int) -> bytes:
        return self._file.read(offset, count)

    def is_intact(self) -> bool:
        """Read the whole file, and return whether it has the expected size and digest. Raises OSError."""
        return self._file.size() == self.id.size and compute_digest(self._file, self.id.size) == self.id.digest

    def close(self) -> None:
        self._file.close()


def compute_digest(file: File, size: int) -> bytes:
    """Return the digest of the file's first ``size`` bytes, using bounded memory."""
    digest = new_digest()
    offset = 0
    while offset < size:
        chunk = file.read(offset, min(limits.MIB, size - offset))
        if not chunk:
            break
        digest.update(chunk)
        offset += len(chunk)
    return digest.digest()


def new_digest() -> hashlib.blake2b:
    return hashlib.blake2b(digest_size=DIGEST_BYTES)


def find_pending_id(disk: Disk) -> SnapshotId | None:
    """Return the id of the complete snapshot that is waiting to be installed, or None. Only its file name is read."""
    names = [name for name in disk.list(DIRECTORY) if name.endswith(_COMPLETE_SUFFIX)]
    # A name starts with the zero-padded log index, so the last name is that of the newest snapshot.
    return SnapshotId.from_name(names[-1].removesuffix(_COMPLETE_SUFFIX)) if names else None


def complete_path(snapshot_id: SnapshotId) -> str:
    """Return the path of a snapshot's file once it has been fully received and verified."""
    return f"{DIRECTORY}/{snapshot_id.name}{_COMPLETE_SUFFIX}"


def open_pending_snapshot(disk: Disk) -> FileSource | None:
    """Open and verify a snapshot whose installation was interrupted, or return None if there is none.

    The caller must install it in the store, unless that is already done, before creating the node. Raises DataDamaged
    or StorageFailed.
    """
    snapshot_id = find_pending_id(disk)
    if snapshot_id is None:
        return None
    path = complete_path(snapshot_id)
    try:
        source = FileSource(disk, path, snapshot_id)
        if not source.is_intact():
            source.close()
            raise DataDamaged(
                describe_corruption(path, 0, "the snapshot that was being installed does not match its digest")
            )
    except OSError as error:
        raise StorageFailed(f"cannot read the snapshot {path}: {error.strerror or error}") from error
    return source


class IncomingSnapshot:
    """The file that receives a snapshot.

    Attributes:
        complete_id: the id of a durable snapshot that must be installed, or None.
        rejection: a human-readable reason why the last part was rejected, or None.
    """

    def __init__(self, disk: Disk, complete_id: SnapshotId | None = None) -> None:
        self._disk = disk
        self._id: SnapshotId | None = None  # The snapshot being received.
        self._file: File | None = None
        self._digest = new_digest()
        self._size = 0  # The number of bytes received so far.
        self._unsynced_bytes = 0
        self.complete_id = complete_id  # A fully received snapshot that must still be installed.
        self.rejection: str | None = None  # Why the last part was rejected, for display.

    @property
    def path(self) -> str:
        """The path of the complete snapshot."""
        assert self.complete_id is not None
        return complete_path(self.complete_id)

    def write_part(self, snapshot_id: SnapshotId, offset: int, data: bytes) -> int:
        """Append a part if it is the next one and the disk has space, and return the next offset to send.

        A full disk restarts the transfer. Any other OSError propagates and stops the node.
        """
        try:
            return self._write_part(snapshot_id, offset, data)
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS:
                raise
            self.rejection = f"the disk filled up while receiving a snapshot of {snapshot_id.size} bytes"
            self._remove(snapshot_id)
            return 0

    @property
    def progress(self) -> tuple[int, int] | None:
        """The received and total bytes of the snapshot being received, or None."""
        return None if self._id is None else (self._size, self._id.size)

    def _write_part(self, snapshot_id: SnapshotId, offset: int, data: bytes) -> int:
        """Append ``data`` if it continues the file and fits on the disk, and return the number of bytes received so
        far.

        The file is synced periodically and after the last part.
        """
        if snapshot_id != self._id:
            self._open(snapshot_id)
        assert self._file is not None
        if (
            data
            and offset == self._size
            and offset + len(data) <= snapshot_id.size
            and self._check_free_space(snapshot_id)
        ):
            self._file.append(data)
            self._digest.update(data)
            self._size += len(data)
            self._unsynced_bytes += len(data)
            if self._unsynced_bytes >= limits.SNAPSHOT_SYNC_BYTES or self._size == snapshot_id.size:
                self._file.sync()
                self._unsynced_bytes = 0
        return self._size

    def _check_free_space(self, snapshot_id: SnapshotId) -> bool:
        """Return whether the disk can hold the rest of the snapshot and the store that will be built from it.

        The store is assumed to be as large as the snapshot. ``rejection`` is set to a message if space is short, and
        cleared otherwise.
        """
        need_bytes, free_bytes = 2 * snapshot_id.size - self._size, self._disk.free_bytes()
        has_space = free_bytes >= need_bytes
        self.rejection = (
            None
            if has_space
            else (
                f"a snapshot of {snapshot_id.size} bytes needs {need_bytes} bytes of disk space, but only {free_bytes} "
                "are free"
            )
        )
        return has_space

    def _remove(self, snapshot_id: SnapshotId) -> None:
        """Close and delete the partly received file of a snapshot."""
        self.close()
        path = f"{DIRECTORY}/{snapshot_id.name}{_PARTIAL_SUFFIX}"
        if self._disk.exists(path):
            self._disk.remove(path)

    def finish(self) -> bool:
        """Verify the fully received snapshot, and return whether it is intact.

        An intact snapshot is durably marked as complete. A corrupt one is deleted, so that it is sent again.
        """
        snapshot_id, file = self._id, self._file
        assert snapshot_id is not None
        assert file is not None
        path = f"{DIRECTORY}/{snapshot_id.name}{_PARTIAL_SUFFIX}"
        is_intact = self._digest.digest() == snapshot_id.digest
        self.close()
        if is_intact:
            self.complete_id = snapshot_id
            self._disk.rename(path, self.path)
        else:
            self._disk.remove(path)
        self._disk.sync_directory(DIRECTORY)
        return is_intact

    def on_installed(self) -> None:
        """Delete the installed snapshot and any older ones. A newer partial snapshot is kept."""
        assert self.complete_id is not None
        for name in self._disk.list(DIRECTORY):
            if (
                name.endswith(_COMPLETE_SUFFIX)
                and SnapshotId.from_name(name.removesuffix(_COMPLETE_SUFFIX)).index <= self.complete_id.index
            ):
                self._disk.remove(f"{DIRECTORY}/{name}")
        self._disk.sync_directory(DIRECTORY)
        self.complete_id = None

    def close(self) -> None:
        """Close the partial file, and keep it so that the transfer can resume."""
        if self._file is not None:
            self._file.close()
        self._id, self._file, self._size = None, None, 0

    def _open(self, snapshot_id: SnapshotId) -> None:
        """Open or create the file that receives a snapshot, and delete the partly received files of other snapshots.

        An existing file lets an interrupted transfer resume. Its end may not have been synced, so the file is shortened
        by the most data that can be unsynced: one sync interval plus one part. The digest of the remaining bytes is
        then recomputed.
        """
        self.close()
        self._disk.make_directory(DIRECTORY)
        self._disk.sync_directory()
        file_name = snapshot_id.name + _PARTIAL_SUFFIX
        for name in self._disk.list(DIRECTORY):
            if name.endswith(_PARTIAL_SUFFIX) and name != file_name:
                self._disk.remove(f"{DIRECTORY}/{name}")
        path = f"{DIRECTORY}/{file_name}"
        is_new = not self._disk.exists(path)
        file = self._disk.open(path, create=is_new)
        if is_new:
            self._disk.sync_directory(DIRECTORY)
        file_size = file.size()
        # A file that is larger than the snapshot cannot be valid, so none of it is kept.
        synced_size = (
            0
            if file_size > snapshot_id.size
            else max(0, file_size - limits.SNAPSHOT_SYNC_BYTES - limits.SNAPSHOT_PART_BYTES)
        )
        if synced_size < file_size:
            file.truncate(synced_size)
        self._digest = new_digest()
        offset = 0
        while offset < synced_size:
            chunk = file.read(offset, min(limits.MIB, synced_size - offset))
            self._digest.update(chunk)
            offset += len(chunk)
        self._id, self._file, self._size, self._unsynced_bytes = snapshot_id, file, synced_size, 0
