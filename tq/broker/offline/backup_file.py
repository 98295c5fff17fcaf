"""A backup as a file, or as what goes through a pipe: a head, and the state behind it.

    0   8  "tqbackup"                12  4  length of the head
    8   4  number of the format      16  4  CRC-32C of the head      20  the head, CBOR; then the state

The head has the length of the state and its digest, so what was cut off is no backup, wherever it ends. The state is a
file of the store, as one node sends it to another (``tq/store/lmdb_copy.py``). All numbers are big-endian.
"""

from __future__ import annotations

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
    """
    Attributes:
        index: of the last entry that is in the state.
        size, digest: of the state.
        time_ms: when it was begun, by the clock of who wrote it.
        cluster, name: id and name of the cluster.
        version: of tq that wrote it.
        members: of the cluster, each as [id, address for nodes, address for clients]. Older versions leave it out.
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
        """All before the state."""
        body = cbor.dumps(attrs.asdict(self))
        return _PREFIX.pack(MAGIC, FORMAT, len(body), crc32c(body)) + body


def read_header(stream: Stream) -> BackupHeader:
    """Raises DataDamaged, Unsupported, OSError."""
    start = stream.read(_PREFIX.size)
    if start[: len(MAGIC)] != MAGIC:
        raise DataDamaged("this file is not a tq backup")
    if len(start) < _PREFIX.size:
        raise DataDamaged("the backup is incomplete: the file ends inside its header. Use another backup")
    _, number, size, check = _PREFIX.unpack(start)
    if number != FORMAT:
        raise Unsupported(
            f"the backup has format {number}, but this tq version reads only format {FORMAT}. Restore it with the "
            "version that created it"
        )
    body = stream.read(min(size, HEADER_BYTES_MAX))
    if len(body) != size or crc32c(body) != check:
        raise DataDamaged("the backup's header is corrupt. Use another backup")
    known = {field.name for field in attrs.fields(BackupHeader)}
    return BackupHeader(**{name: value for name, value in cbor.loads(body).items() if name in known})


def read_state(stream: Stream, head: BackupHeader) -> Iterator[bytes]:
    """What is behind the head. Raises DataDamaged at its end, if it is not whole; OSError."""
    return verify_chunks(iter(lambda: stream.read(limits.MIB), b""), head)


def verify_chunks(parts: Iterable[bytes], head: BackupHeader) -> Iterator[bytes]:
    """The same parts. Raises DataDamaged behind the last, if they are not the state that ``head`` speaks of."""
    digest, size = new_digest(), 0
    for data in parts:
        size += len(data)
        digest.update(data)
        yield data
    if size < head.size:
        raise DataDamaged(f"the backup is incomplete: it has only {size:,} of {head.size:,} bytes. Use another backup")
    if size > head.size or digest.digest() != head.digest:
        raise DataDamaged("the backup is corrupt: its checksum does not match. Use another backup")
