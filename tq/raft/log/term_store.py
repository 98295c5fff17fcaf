"""Stores the current term and vote in two identical, checksummed files.

A node that forgets its vote can vote twice, which can elect two leaders in one term. A term or vote therefore counts
only after both files have been written and synced in turn. If either file is corrupted later, the other still has the
value.

At startup, the newer valid copy is chosen and both files are rewritten, because after a failed sync the page cache can
show data that is not on the disk. The trusted copy is written last, so the disk always holds one valid copy.

Rejected alternatives:

- One file that is replaced by a rename. One bad sector would lose the vote.
- Records in the journal. A corrupt last record can look like a torn write, which would silently roll the vote back.

The layout, with offsets and lengths in bytes, is:

     0  4  magic "tqTV"
     4  4  CRC-32C of the rest
     8  8  sequence number, which increases with each write
    16  8  term
    24  2  length of the vote
    26     vote in UTF-8, or empty for no vote
"""

import struct

import attrs
from crc32c import crc32c

from tq.raft.log import checksummed_file
from tq.system import Disk, File

FILE_NAMES = ("term-a", "term-b")
_MAGIC = b"tqTV"
_FIXED = struct.Struct("<4sIQQH")
_CHECKSUM_START = 8
_FILE_BYTES_MAX = 4096


@attrs.frozen
class TermVote:
    """One stored copy of the Raft term and vote. ``sequence`` increases with each write."""

    sequence: int
    term: int
    vote: str | None

    def encode(self) -> bytes:
        """Return the contents of a term file: magic bytes, a checksum, the sequence number, the term and the vote."""
        vote = (self.vote or "").encode()
        body = struct.pack("<QQH", self.sequence, self.term, len(vote)) + vote
        return _MAGIC + crc32c(body).to_bytes(4, "little") + body

    @classmethod
    def decode(cls, data: bytes) -> TermVote | None:
        """Parse one copy, or return None if it is incomplete or corrupt."""
        if len(data) < _FIXED.size:
            return None
        magic, checksum, sequence, term, vote_bytes = _FIXED.unpack_from(data)
        if magic != _MAGIC or len(data) != _FIXED.size + vote_bytes or checksum != crc32c(data[_CHECKSUM_START:]):
            return None
        return cls(sequence, term, data[_FIXED.size :].decode() or None)


class TermStore:
    """The current Raft term and vote, stored in two identical files so that one can be lost.

    ``current`` is the value that both hold. An OSError propagates, and the node must then stop.
    """

    def __init__(self, files: tuple[File, File], current: TermVote) -> None:
        self._files = files
        self.current = current

    @classmethod
    def create(cls, disk: Disk, directory: str) -> TermStore:
        """Create both files with term 0. The caller must sync the directory to make their names durable."""
        initial = TermVote(0, 0, None)
        files = []
        for name in FILE_NAMES:
            path = f"{directory}/{name}"
            if disk.exists(path):  # left by an interrupted creation
                disk.remove(path)
            file = disk.open(path, create=True)
            _write(file, initial)
            files.append(file)
        return cls((files[0], files[1]), initial)

    @classmethod
    def open(cls, disk: Disk, directory: str) -> TermStore | None:
        """Load the newer valid copy and rewrite both files. Return None if neither file is valid."""
        files: list[File] = []
        created_file = False
        for name in FILE_NAMES:
            path = f"{directory}/{name}"
            is_missing = not disk.exists(path)
            files.append(disk.open(path, create=is_missing))
            created_file = created_file or is_missing
        first, second = (TermVote.decode(file.read(0, _FILE_BYTES_MAX)) for file in files)
        if first is None and second is None:
            for file in files:
                file.close()
            return None
        # ``trusted`` is the position of a file whose contents are known to be on the disk.
        if second is None or first == second:
            trusted, current = 0, first
        else:
            # An update writes the first file and then the second. It was interrupted, so the first file may be corrupt
            # or unsynced. Only the second file is trusted, even if the first one has the newer value.
            trusted = 1
            current = first if first is not None and first.sequence > second.sequence else second
        assert current is not None
        _write(files[1 - trusted], current)
        _write(files[trusted], current)
        if created_file:
            disk.sync_directory(directory)
        return cls((files[0], files[1]), current)

    def write(self, term: int, vote: str | None) -> None:
        """Durably store a term and vote, by writing and syncing each of the two files in turn.

        This blocks on the disk. It is the only method that may be called from the background thread that performs
        syncs.
        """
        record = TermVote(self.current.sequence + 1, term, vote)
        for file in self._files:
            _write(file, record)
        self.current = record

    def close(self) -> None:
        for file in self._files:
            file.close()


def read_copies(disk: Disk, directory: str) -> dict[str, TermVote | None]:
    """Return the content of each term file by its path, or None for a missing or invalid one. Raises OSError."""
    paths = [f"{directory}/{name}" for name in FILE_NAMES]
    return {path: TermVote.decode(checksummed_file.read(disk, path) or b"") for path in paths}


def _write(file: File, record: TermVote) -> None:
    data = record.encode()
    file.write(0, data)  # in place, so that an election works on a full disk
    if file.size() > len(data):
        file.truncate(len(data))
    file.sync()
