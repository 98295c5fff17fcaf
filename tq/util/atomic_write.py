"""Atomic replacement of the files that tq writes, such as keys, certificates and backups."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Final

READ_ONLY_ERRNOS: Final = (errno.EACCES, errno.EPERM, errno.EROFS)
"""The errors that mean that no file can be created in a directory."""


@contextmanager
def open_replacement(path: str | os.PathLike[str], mode: int = 0o600) -> Iterator[IO[bytes]]:
    """Open a stream whose content atomically replaces the file at ``path`` when the block ends without an error.

    The content goes to a draft file next to the target, which is then renamed over it. The owner, group, mode and
    access control list are preserved, and so is a symlink to the file. If the draft cannot be created there, given
    those permissions or renamed, the file is overwritten in place instead, which is not atomic.

    Args:
        mode: The mode to use if the file does not exist yet.

    Raises:
        OSError: The file is unchanged, unless the disk filled up while it was being overwritten in place.
    """
    old_stat = os.stat(path) if os.path.exists(path) else None
    if old_stat is not None and not stat.S_ISREG(old_stat.st_mode):  # A pipe or a terminal.
        with open(path, "wb") as out:
            yield out
        return
    target = os.path.realpath(path)
    draft_path = f"{target}.new"
    try:
        draft = _open_draft(draft_path)
    except OSError as error:
        if old_stat is None or error.errno not in READ_ONLY_ERRNOS:
            raise
        # The directory is read-only, but the file itself may be writable.
        with tempfile.TemporaryFile() as draft:
            yield draft
            _overwrite(draft, target)
        return
    with draft:
        try:
            yield draft
            draft.flush()
            if old_stat is None:
                os.fchmod(draft.fileno(), mode)
            has_right_permissions = old_stat is None or _try_copy_permissions(draft.fileno(), target, old_stat)
            if has_right_permissions and _try_rename(draft, draft_path, target):
                return
            _overwrite(draft, target)
            os.unlink(draft_path)
        except BaseException:
            with suppress(FileNotFoundError):
                os.unlink(draft_path)
            raise


def replace(path: str | os.PathLike[str], data: bytes, mode: int = 0o600) -> None:
    """Atomically replace the file's content with ``data``. See ``open_replacement``."""
    with open_replacement(path, mode) as out:
        out.write(data)


def _open_draft(path: str) -> IO[bytes]:
    """Open and lock an empty temporary file ("draft") that only its owner can read.

    Raises OSError if another process is writing it.

    A draft that a killed process left behind is reused, so that drafts do not accumulate.
    """
    while True:
        file = os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600), "w+b")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            file_stat = os.fstat(file.fileno())
            if file_stat.st_uid != os.geteuid():  # Its owner could read what we write.
                os.unlink(path)
            # Use the file only if it is still at this path. Its previous writer may have just renamed it.
            elif os.path.exists(path) and os.path.samestat(os.stat(path), file_stat):
                os.fchmod(file.fileno(), 0o600)
                file.truncate(0)
                return file
        except BaseException:
            file.close()
            raise
        file.close()


def _try_copy_permissions(draft: int, target: str, old_stat: os.stat_result) -> bool:
    """Give the draft the target's owner, mode and extended attributes. Return whether that succeeded."""
    try:
        os.fchown(draft, old_stat.st_uid, old_stat.st_gid)
        os.fchmod(draft, stat.S_IMODE(old_stat.st_mode))
        if sys.platform == "linux":
            for name in os.listxattr(target):
                os.setxattr(draft, name, os.getxattr(target, name))
    except OSError:
        return False
    return True


def _try_rename(draft: IO[bytes], draft_path: str, target: str) -> bool:
    """Durably rename the draft to the target. Return False if the target is a mount point, as in Docker."""
    os.fsync(draft.fileno())
    try:
        os.replace(draft_path, target)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    directory = os.open(os.path.dirname(target), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
    return True


def _overwrite(draft: IO[bytes], target: str) -> None:
    """Copy the draft into the existing target, which is never empty in the meantime."""
    draft.seek(0)
    with open(target, "r+b") as out:
        shutil.copyfileobj(draft, out)
        out.truncate()
        out.flush()
        os.fsync(out.fileno())
