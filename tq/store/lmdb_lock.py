"""Checks that LMDB can write to its lock file.

LMDB writes to that file through a memory map. If the write needs disk space and there is none, the kernel kills the
process with SIGBUS. That happens if the file is new, or if the file system is copy-on-write, like btrfs. A system call
that writes to the same map fails with an error instead.
"""

from __future__ import annotations

import errno
import mmap
import os

from tq.errors import StorageFailed

_SPACE_ERRORS = (errno.EFAULT, errno.ENOSPC, errno.EDQUOT)


def check_lock_file(path: str) -> None:
    """Create the lock file if necessary, and allocate its first page, which holds the whole reader table.

    Raises StorageFailed if there is no space for it, and OSError for other failures.
    """
    try:
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as file:
            if not file.read(1):
                file.write(b"\0")
            # The first write uses up space, so only a second one shows that LMDB's own write will succeed.
            for _ in range(2):
                with mmap.mmap(file.fileno(), 1) as first_byte:
                    file.seek(0)
                    file.readinto(first_byte)
    except OSError as error:
        if error.errno not in _SPACE_ERRORS:
            raise
        raise StorageFailed(
            f"cannot write to {path}: the disk is full or has failed. Free some space, and try again. On a "
            "copy-on-write file system such as btrfs or ZFS, you may have to delete a snapshot of the volume"
        ) from error
