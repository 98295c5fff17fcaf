"""The backup file format: a header followed by a copy of the store. It can be streamed through a pipe.

The layout is as follows, with big-endian integers::

    offset  size  content
    0       8     "tqbackup"
    8       4     format number
    12      4     length of the header
    16      4     CRC-32C of the header
    20            the header as CBOR, then the state

The header contains the state's size and digest, so truncation at any point is detected. The state is a store file in
the form that nodes send as a snapshot (``tq/store/lmdb_copy.py``).
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Protocol

import attrs
from crc32c import crc32c

from tq import limits
from tq.errors import DataDamaged, Unsupported
from tq.model import cbor
from tq.raft.snapshots import new_digest

MAGIC: Final = b"tqbackup"
FORMAT: Final = 1
HEADER_BYTES_MAX: Final = 64 * limits.KIB
_PREFIX: Final = struct.Struct(">8sIII")


class Stream(Protocol):
    def read(self, count: int, /) -> bytes: ...


@attrs.frozen
class BackupHeader:
    """The metadata of a backup. The field names are part of the file format.

    Attributes:
        index: The last log entry that the state includes.
        size: The state's size in bytes.
        digest: The state's digest.
        time_ms: When the backup was started, by the clock of the machine that wrote it.
        cluster: The cluster's ID.
        name: The cluster's name.
        version: The tq version that wrote the backup.
        members: ``[id, peer address, client address]`` for each member. Older versions omit this.
    """

    index: int
    size: int
    digest: bytes
    time_ms: int
    cluster: str
    name: str
    version: str
    members: Sequence[Sequence[str]] = ()

    def encode(self) -> bytes:
        """Return the start of a backup file, which is followed by the copy of the store."""
        body = cbor.dumps(attrs.asdict(self))
        return _PREFIX.pack(MAGIC, FORMAT, len(body), crc32c(body)) + body


def read_header(stream: Stream) -> BackupHeader:
    """Read and verify the header, ignoring fields that newer versions have added.

    Raises:
        DataDamaged: The stream is not a backup, or its header is truncated or corrupt.
        Unsupported: The backup has another format.
        OSError: Reading failed.
    """
    prefix = stream.read(_PREFIX.size)
    if prefix[: len(MAGIC)] != MAGIC:
        raise DataDamaged("this file is not a tq backup")
    if len(prefix) < _PREFIX.size:
        raise DataDamaged("the backup is incomplete: the file ends inside its header. Use another backup")
    _, file_format, size, checksum = _PREFIX.unpack(prefix)
    if file_format != FORMAT:
        raise Unsupported(
            f"the backup has format {file_format}, but this tq version reads only format {FORMAT}. Restore it with the "
            "version that created it"
        )
    body = stream.read(min(size, HEADER_BYTES_MAX))
    if len(body) != size or crc32c(body) != checksum:
        raise DataDamaged("the backup's header is corrupt. Use another backup")
    field_names = {field.name for field in attrs.fields(BackupHeader)}
    return BackupHeader(**{name: value for name, value in cbor.loads(body).items() if name in field_names})


def read_state(stream: Stream, header: BackupHeader) -> Iterator[bytes]:
    """Yield the state that follows the header, and raise DataDamaged at the end if it is truncated or corrupt."""
    return verify_chunks(iter(lambda: stream.read(limits.MIB), b""), header)


def verify_chunks(chunks: Iterable[bytes], header: BackupHeader) -> Iterator[bytes]:
    """Yield the chunks unchanged.

    After the last one, raise DataDamaged unless they match the header's size and digest.
    """
    digest, size = new_digest(), 0
    for data in chunks:
        size += len(data)
        digest.update(data)
        yield data
    if size < header.size:
        raise DataDamaged(
            f"the backup is incomplete: it has only {size:,} of {header.size:,} bytes. Use another backup"
        )
    if size > header.size or digest.digest() != header.digest:
        raise DataDamaged("the backup is corrupt: its checksum does not match. Use another backup")
