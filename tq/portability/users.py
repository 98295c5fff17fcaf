"""User accounts, and paths that other users can change."""

import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import accumulate
from typing import Final, NamedTuple

if sys.platform != "win32":
    import pwd

LINKS_MAX: Final = 40  # The same limit as in Linux.
NO_GROUP: Final = 65_534


class PinnedFile(NamedTuple):
    """A reference to a file, directory or link that is not opened for reading or writing.

    Only Linux can keep such a reference. Elsewhere, ``descriptor`` is -1, and the path is used instead.
    """

    path: str
    descriptor: int
    status: os.stat_result

    @property
    def pinned_path(self) -> str:
        """A path that leads to this file even if another one has taken its name."""
        pinned = f"/proc/self/fd/{self.descriptor}"
        return pinned if os.path.lexists(pinned) else self.path

    @property
    def is_link(self) -> bool:
        return stat.S_ISLNK(self.status.st_mode)

    @property
    def is_socket(self) -> bool:
        return stat.S_ISSOCK(self.status.st_mode)

    @property
    def is_world_writable(self) -> bool:
        return bool(self.status.st_mode & stat.S_IWOTH)

    @property
    def is_exposed(self) -> bool:
        """Whether a user other than root may be able to add entries to this directory."""
        return bool(self.status.st_uid or self.status.st_mode & (stat.S_IWGRP | stat.S_IWOTH))

    @property
    def is_shared(self) -> bool:
        """Whether this is a directory whose entries a user other than its owner and root's group can replace."""
        mode = self.status.st_mode
        if not stat.S_ISDIR(mode) or mode & stat.S_ISVTX:
            return False
        return bool(mode & stat.S_IWOTH or (mode & stat.S_IWGRP and (self.status.st_gid or self._has_acl())))

    def read_link(self) -> str:
        return os.readlink(self.path) if self.descriptor < 0 else os.readlink("", dir_fd=self.descriptor)

    def _has_acl(self) -> bool:
        if sys.platform == "linux":
            with suppress(OSError):  # The file has no access control list, or its file system supports none.
                return bool(os.getxattr(self.pinned_path, "system.posix_acl_access"))
        return False


def pin_file(directory: PinnedFile | None, name: str, opened: ExitStack) -> PinnedFile:
    """Pin a directory's entry until ``opened`` closes, without following a link. Raises OSError."""
    path = os.path.normpath(os.path.join("" if directory is None else directory.path, name))
    if sys.platform == "linux":
        try:
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory.descriptor if directory else None)
        except OSError as error:
            error.filename = path
            raise
        opened.callback(os.close, descriptor)
        return PinnedFile(path, descriptor, os.fstat(descriptor))
    else:
        return PinnedFile(path, -1, os.lstat(path))


def walk_path(path: str, opened: ExitStack) -> Iterator[PinnedFile]:
    """Yield each directory and link that resolving an absolute path passes, and its target last. Raises OSError."""
    directory, names, link_count = None, split_path(path), 0
    while names:
        part = pin_file(directory, names.pop(0), opened)
        yield part
        if not part.is_link:
            directory = part
        elif (link_count := link_count + 1) > LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
        else:
            names[:0] = split_path(part.read_link())


def find_user_name(user: int) -> str | None:
    """Return the account name for a user ID, or None if it has no account."""
    if sys.platform != "win32":
        with suppress(KeyError):
            return pwd.getpwuid(user).pw_name
    return None


def needs_roots_group(real: str) -> bool:
    """Return whether another user can work in a directory only as a member of group 0, as in some containers."""
    for path in accumulate(split_path(real), os.path.join):
        if (status := os.lstat(path)).st_uid:
            return False  # That user could forge the rest of the path.
        group_bit, others_bit = (stat.S_IWGRP, stat.S_IWOTH) if path == real else (stat.S_IXGRP, stat.S_IXOTH)
        if not status.st_gid and status.st_mode & (group_bit | others_bit) == group_bit:
            return True
    return False


def become_user(user: int, group: int | None) -> None:
    """Permanently replace root's IDs and groups. Without ``group``, the account's own is used."""
    if sys.platform != "win32":
        os.setgid(_join_groups(user, group))
        os.setuid(user)


@contextmanager
def act_as_user(user: int, group: int | None) -> Iterator[None]:
    """Replace root's effective IDs and its groups until the block ends."""
    with ExitStack() as undo:
        if sys.platform != "win32":
            undo.callback(os.setgroups, os.getgroups())
            undo.callback(os.setegid, os.getegid())
            undo.callback(os.seteuid, 0)
            os.setegid(_join_groups(user, group))
            os.seteuid(user)
        yield


def split_path(path: str) -> list[str]:
    return ["/"] * path.startswith("/") + [name for name in path.split("/") if name]


def _join_groups(user: int, group: int | None) -> int:
    """Take a user's supplementary groups, and return the primary one."""
    own_group = NO_GROUP
    if sys.platform != "win32":
        name = find_user_name(user)
        own_group = NO_GROUP if name is None else pwd.getpwuid(user).pw_gid
        os.setgroups([] if name is None else os.getgrouplist(name, own_group))
    return own_group if group is None else group
