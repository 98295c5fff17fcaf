"""Files that tq writes, and writes anew: keys, certificates, backups. Here is how the new one gets to its place."""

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
"""A folder takes no new file."""


@contextmanager
def open_replacement(path: str | os.PathLike[str], mode: int = 0o600) -> Iterator[IO[bytes]]:
    """What is written within takes the place of a file, all of it or nothing. Who could read the old one can read the
    new one: owner, group, mode and access list stay, and so does a link that leads there.

    Args:
        mode: of a file that was not there.

    Raises:
        OSError: the file is as it was. Only where nothing new can stand beside it, or be given its owner, the file
            itself is written, and a full disk may leave it incomplete.
    """
    old = os.stat(path) if os.path.exists(path) else None
    if old is not None and not stat.S_ISREG(old.st_mode):  # a pipe, a terminal
        with open(path, "wb") as out:
            yield out
        return
    place = os.path.realpath(path)
    name = f"{place}.new"
    try:
        draft = _open_draft(name)
    except OSError as error:
        if old is None or error.errno not in READ_ONLY_ERRNOS:
            raise
        with tempfile.TemporaryFile() as draft:
            yield draft
            _overwrite(draft, place)
        return
    with draft:
        try:
            yield draft
            draft.flush()
            if old is None:
                os.fchmod(draft.fileno(), mode)
            if (old is None or _try_copy_permissions(draft.fileno(), place, old)) and _try_rename(draft, name, place):
                return
            _overwrite(draft, place)
            os.unlink(name)
        except BaseException:
            with suppress(FileNotFoundError):
                os.unlink(name)
            raise


def replace(path: str | os.PathLike[str], data: bytes, mode: int = 0o600) -> None:
    """See ``replacing``."""
    with open_replacement(path, mode) as out:
        out.write(data)


def _open_draft(name: str) -> IO[bytes]:
    """An empty file of this name, for its owner only. One that is left of somebody who was killed is taken, so that
    they do not gather. Raises OSError: somebody is writing it."""
    while True:
        file = os.fdopen(os.open(name, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600), "w+b")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            found = os.fstat(file.fileno())
            if found.st_uid != os.geteuid():  # who could read what is written there
                os.unlink(name)
            elif os.path.exists(name) and os.path.samestat(os.stat(name), found):  # else it was moved to its place
                os.fchmod(file.fileno(), 0o600)
                file.truncate(0)
                return file
        except BaseException:
            file.close()
            raise
        file.close()


def _try_copy_permissions(draft: int, place: str, old: os.stat_result) -> bool:
    """Whether a new file could be given those of the old one."""
    try:
        os.fchown(draft, old.st_uid, old.st_gid)
        os.fchmod(draft, stat.S_IMODE(old.st_mode))
        if sys.platform == "linux":
            for name in os.listxattr(place):
                os.setxattr(draft, name, os.getxattr(place, name))
    except OSError:
        return False
    return True


def _try_rename(draft: IO[bytes], name: str, place: str) -> bool:
    """Whether it is in its place, and stays there when the power fails. A file that is mounted by itself, as Docker
    does, cannot be moved away."""
    os.fsync(draft.fileno())
    try:
        os.replace(name, place)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    folder = os.open(os.path.dirname(place), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
    return True


def _overwrite(draft: IO[bytes], place: str) -> None:
    """Into the file that is there, which is at no moment empty."""
    draft.seek(0)
    with open(place, "r+b") as out:
        shutil.copyfileobj(draft, out)
        out.truncate()
        out.flush()
        os.fsync(out.fileno())
