"""Snapshot identifiers, snapshot sources, and the files of received snapshots.

- A snapshot is the state after entry ``index``, as a byte stream whose format the store defines. Two nodes' streams
  differ even at the same index, so all parts must come from one node.
- The stream ends with its digest, the *trailer*, so that the sender reads its store only once. Until then, a random tag
  identifies the snapshot. A leader of 0.15.0 sends the digest first if it lacks the receiver's version.
- Parts are appended to a file whose name contains the whole snapshot id (``snapshot_incoming.py``).
- **A snapshot is complete once it is verified, synced and durably renamed.** The installation must then be finished:
  the log is reset to start after ``index``, the store installs the state, and the file is removed. A node that finds
  the file at startup performs the remaining steps (``recovery.py`` for the log, and the broker for the store).
- A snapshot that arrives corrupt was never acknowledged, so it is deleted and transferred again. One that is corrupted
  after it was complete stops the node.

The file names are:

    snapshot/<index>-<term>-<size>-<tag>.part       being received
    snapshot/<index>-<term>-<size>-<digest>.whole   complete, and waiting to be installed
"""

import hashlib
from collections.abc import Iterator
from contextlib import closing
from typing import Protocol

import attrs

from tq import limits
from tq.errors import DataDamaged, StorageFailed
from tq.raft.log.damage_messages import describe_corruption
from tq.system import Disk, File

DIRECTORY = "snapshot"
DIGEST_BYTES = 32
TAG_BYTES = 16
PARTIAL_SUFFIX, COMPLETE_SUFFIX = ".part", ".whole"


@attrs.frozen
class SnapshotId:
    """The identity of a snapshot.

    Attributes:
        index, term: identify the last entry that the snapshot includes.
        size: its length in bytes, including any trailer.
        digest: the BLAKE2b-256 digest of its bytes, or a tag of ``TAG_BYTES`` if the digest is in a trailer.
    """

    index: int
    term: int
    size: int
    digest: bytes

    @property
    def has_trailer(self) -> bool:
        return len(self.digest) == TAG_BYTES

    @property
    def state_bytes(self) -> int:
        """The length without the trailer."""
        return self.size - DIGEST_BYTES if self.has_trailer else self.size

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
    def read(self, receiver: object, offset: int, count: int) -> bytes | None:
        """Return up to ``count`` bytes starting at ``offset``, or None if they are not available yet.

        ``receiver`` identifies the transfer, because the source reads ahead for each one.
        """
        ...

    def keep(self, receiver: object) -> None:
        """Record that a transfer is still in progress, although it needs no data now."""
        ...


def new_digest() -> hashlib.blake2b:
    return hashlib.blake2b(digest_size=DIGEST_BYTES)


def find_pending_id(disk: Disk) -> SnapshotId | None:
    """Return the id of the complete snapshot that is waiting to be installed, or None. Only its file name is read."""
    names = [name for name in disk.list(DIRECTORY) if name.endswith(COMPLETE_SUFFIX)]
    # A name starts with the zero-padded log index, so the last name is that of the newest snapshot.
    return SnapshotId.from_name(names[-1].removesuffix(COMPLETE_SUFFIX)) if names else None


def complete_path(snapshot_id: SnapshotId) -> str:
    """Return the path of a snapshot's file once it has been fully received and verified."""
    return f"{DIRECTORY}/{snapshot_id.name}{COMPLETE_SUFFIX}"


def read_chunks(file: File, size: int) -> Iterator[bytes]:
    """Yield the file's first ``size`` bytes, or fewer if it is shorter, using bounded memory. Raises OSError."""
    offset = 0
    while offset < size and (chunk := file.read(offset, min(limits.MIB, size - offset))):
        yield chunk
        offset += len(chunk)


def read_verified(disk: Disk, snapshot_id: SnapshotId) -> Iterator[bytes]:
    """Yield the contents of a complete snapshot's file, and verify them at the end.

    Raises DataDamaged if they do not match the digest, or StorageFailed.
    """
    path, digest = complete_path(snapshot_id), new_digest()
    try:
        with closing(disk.open(path)) as file:
            for chunk in read_chunks(file, file.size()):
                digest.update(chunk)
                yield chunk
    except OSError as error:
        raise StorageFailed(f"cannot read the snapshot {path}: {error.strerror or error}") from error
    if digest.digest() != snapshot_id.digest:
        raise DataDamaged(
            describe_corruption(path, 0, "the snapshot that was being installed does not match its digest")
        )
