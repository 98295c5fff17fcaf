"""Snapshots between members: what one is, where an arriving one is kept, and when it is whole.

Theory
- A snapshot is the state after entry ``index`` as one stream of bytes: what is in it is the store's business. Its size
  and digest are known before the first byte is sent, so it is whole or it is not, whoever sent which part.
- Parts are appended to a file that is named after all of this, and synced now and then: whoever comes back goes on
  behind what was synced for sure, after a restart and with another leader too.
- **Whole means: digest compared, synced, renamed, name synced.** From then on the installation must be finished: the
  name is the mark. Then the log is begun anew behind ``index``, then the store takes the state, then the mark goes.
  A start that finds the mark does what is left of it (``raft/log/recovery.py`` for the log, the broker for the store).
- One that arrived damaged is removed and fetched again; nothing of it was acknowledged. One that rotted after it was
  whole stops the node.
- **One that has no room is refused, and the node goes on**: it answers with where it was, and the sender asks again
  each heartbeat. That is safe because nothing rests on a part: no part is acknowledged as being here, none is trusted
  before the digest of all of them. So a write or a sync that found the disk full takes the whole file with it (after a
  failed sync nobody knows what it holds), and gives the room back to the log. Room is asked for twice the size: what
  arrives, and the store that is made of it; to run out of it in the middle of an installation would stop the node.

    snapshot/<index>-<term>-<size>-<digest>.part    arriving
    snapshot/<index>-<term>-<size>-<digest>.whole   to be installed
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
    """
    Attributes:
        index, term: of the last entry that is in it.
        size: bytes.
        digest: BLAKE2b-256 of them.
    """

    index: int
    term: int
    size: int
    digest: bytes

    @property
    def name(self) -> str:
        return f"{self.index:020d}-{self.term}-{self.size}-{self.digest.hex()}"

    @classmethod
    def from_name(cls, name: str) -> SnapshotId:
        """Raises ValueError."""
        index, term, size, digest = name.split("-")
        return cls(int(index), int(term), int(size), bytes.fromhex(digest))


class SnapshotSource(Protocol):
    """One that can be sent. It must not change while it is offered."""

    @property
    def id(self) -> SnapshotId: ...
    def read(self, offset: int, count: int) -> bytes:
        """Raises OSError."""
        ...


class FileSource:
    """A snapshot in a file of ``disk``."""

    def __init__(self, disk: Disk, path: str, snapshot_id: SnapshotId) -> None:
        self.id = snapshot_id
        self.path = path
        self._file = disk.open(path)

    def read(self, offset: int, count: int) -> bytes:
        return self._file.read(offset, count)

    def is_intact(self) -> bool:
        """Compare all of it with its digest. Raises OSError."""
        return self._file.size() == self.id.size and compute_digest(self._file, self.id.size) == self.id.digest

    def close(self) -> None:
        self._file.close()


def compute_digest(file: File, size: int) -> bytes:
    """Of its first ``size`` bytes, in bounded memory."""
    digest = new_digest()
    at = 0
    while at < size:
        part = file.read(at, min(limits.MIB, size - at))
        if not part:
            break
        digest.update(part)
        at += len(part)
    return digest.digest()


def new_digest() -> hashlib.blake2b:
    return hashlib.blake2b(digest_size=DIGEST_BYTES)


def find_pending_id(disk: Disk) -> SnapshotId | None:
    """Which one is to be installed, by its name alone: nothing of it is read."""
    names = [name for name in disk.list(DIRECTORY) if name.endswith(_COMPLETE_SUFFIX)]
    return SnapshotId.from_name(names[-1].removesuffix(_COMPLETE_SUFFIX)) if names else None


def complete_path(snapshot_id: SnapshotId) -> str:
    return f"{DIRECTORY}/{snapshot_id.name}{_COMPLETE_SUFFIX}"


def open_pending_snapshot(disk: Disk) -> FileSource | None:
    """The one that is whole and to be installed, if a crash came in between. The caller's store takes it (if it has
    not) before the node is made. Raises DataDamaged, StorageFailed."""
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
    """The place of one arriving snapshot.

    Args:
        whole: what ``pending_id`` found.

    Attributes:
        whole: it is durable and must be installed.
        refusal: why the last part was not taken, for people; None: it was.
    """

    def __init__(self, disk: Disk, whole: SnapshotId | None = None) -> None:
        self._disk = disk
        self._id: SnapshotId | None = None
        self._file: File | None = None
        self._digest = new_digest()
        self._size = 0
        self._unsynced_bytes = 0
        self.complete_id = whole
        self.rejection: str | None = None

    @property
    def path(self) -> str:
        """Of the whole one."""
        assert self.complete_id is not None
        return complete_path(self.complete_id)

    def write_part(self, snapshot_id: SnapshotId, offset: int, data: bytes) -> int:
        """Keep a part if it is the next and there is room. Returns where to go on. OSErrors but a full disk's pass: the
        node stops for good."""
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
        """(bytes that are here, of how many) of the one that is taken now."""
        return None if self._id is None else (self._size, self._id.size)

    def _write_part(self, snapshot_id: SnapshotId, offset: int, data: bytes) -> int:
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
        need_bytes, free_bytes = 2 * snapshot_id.size - self._size, self._disk.free_bytes()
        is_room = free_bytes >= need_bytes
        self.rejection = (
            None
            if is_room
            else (
                f"a snapshot of {snapshot_id.size} bytes needs {need_bytes} bytes of disk space, but only {free_bytes} "
                "are free"
            )
        )
        return is_room

    def _remove(self, snapshot_id: SnapshotId) -> None:
        self.close()
        path = f"{DIRECTORY}/{snapshot_id.name}{_PARTIAL_SUFFIX}"
        if self._disk.exists(path):
            self._disk.remove(path)

    def finish(self) -> bool:
        """All bytes are there. Whether they are the right ones; else they are removed, to be fetched again."""
        snapshot_id, file = self._id, self._file
        assert snapshot_id is not None
        assert file is not None
        path = f"{DIRECTORY}/{snapshot_id.name}{_PARTIAL_SUFFIX}"
        is_good = self._digest.digest() == snapshot_id.digest
        self.close()
        if is_good:
            self.complete_id = snapshot_id
            self._disk.rename(path, self.path)
        else:
            self._disk.remove(path)
        self._disk.sync_directory(DIRECTORY)
        return is_good

    def on_installed(self) -> None:
        """Log and store have it: the mark goes, and those of older ones. Another may be arriving."""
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
        """Close the file. What is there stays, for whoever goes on."""
        if self._file is not None:
            self._file.close()
        self._id, self._file, self._size = None, None, 0

    def _open(self, snapshot_id: SnapshotId) -> None:
        self.close()
        self._disk.make_directory(DIRECTORY)
        self._disk.sync_directory()
        wanted = snapshot_id.name + _PARTIAL_SUFFIX
        for name in self._disk.list(DIRECTORY):
            if name.endswith(_PARTIAL_SUFFIX) and name != wanted:
                self._disk.remove(f"{DIRECTORY}/{name}")
        path = f"{DIRECTORY}/{wanted}"
        is_new = not self._disk.exists(path)
        file = self._disk.open(path, create=is_new)
        if is_new:
            self._disk.sync_directory(DIRECTORY)
        length = file.size()
        size = (
            0 if length > snapshot_id.size else max(0, length - limits.SNAPSHOT_SYNC_BYTES - limits.SNAPSHOT_PART_BYTES)
        )
        if size < length:
            file.truncate(size)
        self._digest = new_digest()
        at = 0
        while at < size:
            part = file.read(at, min(limits.MIB, size - at))
            self._digest.update(part)
            at += len(part)
        self._id, self._file, self._size, self._unsynced_bytes = snapshot_id, file, size, 0
