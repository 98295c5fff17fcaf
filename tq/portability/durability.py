"""Syncs files and allocates disk space."""

import errno
import os
import sys
from contextlib import suppress
from typing import Final

if sys.platform != "win32":
    import fcntl


BTRFS_IOC_SYNC: Final = 0x9408  # From linux/btrfs.h.
ZEROS_CHUNK_BYTES: Final = 1 << 20
FULL_SYNC_UNSUPPORTED_ERRNOS: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def sync_data(descriptor: int) -> None:
    """Make a file's content and size survive a power loss. Raises OSError.

    Do not retry after an error. The kernel may have discarded the unwritten data, so a second call could succeed
    although the data is lost.
    """
    if sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def sync_file(descriptor: int) -> None:
    """Make a file's content and all its metadata survive a power loss. Raises OSError.

    On macOS, ``fsync`` leaves the data in the drive's volatile cache, and only ``F_FULLFSYNC`` flushes that cache. Some
    network file systems do not implement it, so ``fsync`` is the best that they offer.
    """
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in FULL_SYNC_UNSUPPORTED_ERRNOS:
                raise
            os.fsync(descriptor)
    else:
        os.fsync(descriptor)


def sync_directory(path: str) -> None:
    """Make the names in a directory survive a power loss. This does nothing on Windows, which has no such call."""
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)


def sync_btrfs(descriptor: int) -> None:
    """Sync the btrfs file system that holds a file, so that it reports its free space correctly."""
    if sys.platform == "linux":
        with suppress(OSError):  # A sandbox can forbid the call. The figure then lags until the next periodic commit.
            fcntl.ioctl(descriptor, BTRFS_IOC_SYNC)


def allocate(descriptor: int, count: int) -> None:
    """Extend a file to ``count`` bytes that occupy disk space. Raises OSError, possibly after extending it."""
    end = os.lseek(descriptor, 0, os.SEEK_END)
    count -= end
    if sys.platform == "linux":
        os.posix_fallocate(descriptor, end, count)
    else:
        while count > 0:
            count -= os.write(descriptor, bytes(min(count, ZEROS_CHUNK_BYTES)))
