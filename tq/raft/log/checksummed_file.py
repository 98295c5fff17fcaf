"""Small files that are replaced atomically. The format is a 4-byte magic value, a CRC-32C of the body, and the body."""

from typing import Final

from crc32c import crc32c

from tq import limits
from tq.system import Disk

HEADER_BYTES: Final = 8
FILE_BYTES_MAX: Final = 64 * limits.KIB
TEMPORARY_SUFFIX: Final = ".new"


def add_checksum(magic: bytes, body: bytes) -> bytes:
    return magic + crc32c(body).to_bytes(4) + body


def verify_checksum(magic: bytes, data: bytes) -> bytes:
    """Validate the magic value and the checksum, and return the body. Raises ValueError."""
    if data[:4] != magic or int.from_bytes(data[4:HEADER_BYTES]) != crc32c(data[HEADER_BYTES:]):
        raise ValueError("checksum mismatch")
    return data[HEADER_BYTES:]


def read(disk: Disk, name: str) -> bytes | None:
    """Return the file's contents, or None if it does not exist. Raises OSError."""
    if not disk.exists(name):
        return None
    file = disk.open(name)
    try:
        return file.read(0, FILE_BYTES_MAX)
    finally:
        file.close()


def replace(disk: Disk, name: str, data: bytes) -> None:
    """Atomically and durably replace the file. Raises OSError."""
    temporary = name + TEMPORARY_SUFFIX
    if disk.exists(temporary):
        disk.remove(temporary)
    file = disk.open(temporary, create=True)
    try:
        file.append(data)
        file.sync()
    finally:
        file.close()
    disk.rename(temporary, name)
    disk.sync_directory()
