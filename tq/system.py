"""Interfaces for the clock, randomness and the disk, and their real implementations.

All other code receives these objects as arguments. The simulator (``tq/sim``) implements the same interfaces, so it
tests the code that runs in production.

Sockets are not covered here. Drivers such as ``broker/server/listen.py`` and ``client/io/sync_driver.py`` open them
with trio or the standard library, and objects without I/O decide what is sent.
"""
# ruff: noqa: TID251 - only this module may call the banned functions

from __future__ import annotations

import errno
import os
import random
import re
import time
from typing import Protocol

from tq import portability

LOCK_NAME = "lock"
MOUNTS = "/proc/self/mountinfo"  # Linux only.
NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "9p"})
MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs"})
UNSAFE_MOUNT_OPTIONS = {
    **dict.fromkeys(
        # overlayfs, f2fs and bcachefs
        ("volatile", "fsync=volatile", "checkpoint=disable", "journal_flush_disabled", "nochanges"),
        "ignores syncs",
    ),
    **dict.fromkeys(
        # ext4, btrfs, f2fs, older XFS and others
        ("nobarrier", "barrier=0", "barrier=none", "fsync_mode=nobarrier"),
        "leaves synced data in the drive's cache",
    ),
    # ext4
    **dict.fromkeys(("noload", "norecovery"), "turns off the file system's journal"),
    "data=writeback": "can leave old data in files that were being extended",
}
"""The mount options with which a power loss can destroy synced data, each with its effect."""


class Clock(Protocol):
    """A source of time. Monotonic time never decreases and is local to a process. ``wall_ms`` is Unix time."""

    def monotonic_ms(self) -> int: ...
    def monotonic_s(self) -> float: ...
    def wall_ms(self) -> int: ...


class Random(Protocol):
    """A source of randomness."""

    def bytes(self, count: int) -> bytes: ...
    def below(self, bound: int) -> int:
        """Return an integer in ``[0, bound)``."""
        ...


class File(Protocol):
    """An open file. Methods raise OSError like a real file, and no write is durable before ``sync``."""

    path: str

    def append(self, data: bytes) -> None:
        """Write all of ``data`` at the end. After an error, any part of it may have been written."""
        ...

    def write(self, offset: int, data: bytes) -> None:
        """Overwrite the bytes at ``offset`` with ``data``. Only bytes beyond the end need free disk space."""
        ...

    def read(self, offset: int, count: int) -> bytes:
        """Read ``count`` bytes from ``offset``, or fewer at the end of the file."""
        ...

    def size(self) -> int: ...
    def truncate(self, size: int) -> None:
        """Shorten the file, or extend it with zeros."""
        ...

    def sync(self) -> None:
        """Make the content and size durable. It must not be retried after an error."""
        ...

    def close(self) -> None: ...


class Disk(Protocol):
    """The files in one data directory. Paths are relative to the directory and use ``/``."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing.

        With ``create``, the file must not exist yet. Its name is durable after ``sync_directory``.
        """
        ...

    def list(self, path: str = "") -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""
        ...

    def exists(self, path: str) -> bool: ...
    def make_directory(self, path: str) -> None:
        """Create a directory unless it exists. It is durable after ``sync_directory`` of its parent."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing ``new``. The change is durable after ``sync_directory`` of its directory."""
        ...

    def remove(self, path: str) -> None:
        """Remove a file, or an empty directory."""
        ...

    def sync_directory(self, path: str = "") -> None: ...
    def free_bytes(self) -> int: ...
    def lock(self) -> None:
        """Lock the data directory until this process exits. Raises OSError if another process holds the lock."""
        ...

    def unlock(self) -> None:
        """Release the lock before the process exits."""
        ...


class RealClock:
    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def monotonic_s(self) -> float:
        return time.monotonic()

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


def thread_cpu_s() -> float:
    """Return the CPU time that this thread has used, in seconds."""
    return time.thread_time()


class RealRandom:
    """The kernel's random number generator, used for IDs, secrets and jitter."""

    def __init__(self) -> None:
        self._system = random.SystemRandom()

    def bytes(self, count: int) -> bytes:
        return os.urandom(count)

    def below(self, bound: int) -> int:
        return self._system.randrange(bound)


class RealFile:
    """A ``File`` backed by a file descriptor.

    It keeps no file position, which a truncation could invalidate. It does not use ``O_APPEND`` either, because Linux
    would then append every write, even one with an explicit offset.
    """

    def __init__(self, descriptor: int, path: str) -> None:
        self.path = path
        self._descriptor = descriptor

    def append(self, data: bytes) -> None:
        end = os.lseek(self._descriptor, 0, os.SEEK_END)
        written = os.write(self._descriptor, data)
        if written < len(data):
            self._write_rest(end, data, written)

    def write(self, offset: int, data: bytes) -> None:
        self._write_rest(offset, data, 0)

    def _write_rest(self, offset: int, data: bytes, written: int) -> None:
        """Write ``data[written:]`` at its position after ``offset``, continuing after short writes."""
        while written < len(data):
            count = os.pwrite(self._descriptor, memoryview(data)[written:], offset + written)
            if count == 0:
                raise OSError(errno.EIO, "the write returned no bytes", self.path)
            written += count

    def read(self, offset: int, count: int) -> bytes:
        data = os.pread(self._descriptor, count, offset)
        if len(data) == count or not data:
            return data
        parts = [data]
        received = len(data)
        while received < count:
            part = os.pread(self._descriptor, count - received, offset + received)
            if not part:
                break
            parts.append(part)
            received += len(part)
        return b"".join(parts)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        portability.sync_data(self._descriptor)

    def close(self) -> None:
        """Close the file, if it is still open. Raises OSError if a delayed write failed."""
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


class RealDisk:
    """A ``Disk`` backed by the directory ``root``, which is created if necessary.

    Only the owner can read the directory, because tasks contain personal data.

    Attributes:
        file_system: The file system type, such as "ext4", or None if it is unknown.
        is_remote: Whether the directory is on a network or FUSE file system.
        durability_risk: Why the file system can lose synced data and how to fix that, or None if no risk is known.
    """

    def __init__(self, root: str, *, may_be_remote: bool = False) -> None:
        """Create the directory if necessary, and detect its file system.

        Locks and syncs are unreliable on network and FUSE file systems. ``lock`` therefore rejects a directory on one,
        unless ``may_be_remote`` is true. Only an empty directory is rejected, so a node that already has data there can
        still start.
        """
        self.root = os.path.abspath(root)
        self._lock_descriptor = -1
        _make_with_parents(self.root)
        mounts, real_root = _read_mounts(), os.path.realpath(self.root)
        self.file_system = find_file_system(mounts, real_root)
        self.is_remote = is_remote(mounts, real_root)
        self.durability_risk = find_durability_risk(mounts, real_root)
        self._is_rejected = self.is_remote and not may_be_remote and not self.list()

    def real_path(self, path: str) -> str:
        """Return the absolute path, for LMDB, which opens its files itself."""
        if path.startswith("/") or ".." in path.split("/"):
            raise ValueError(f"the path {path!r} is outside the data directory")
        return os.path.join(self.root, path) if path else self.root

    def open(self, path: str, *, create: bool = False) -> RealFile:
        flags = os.O_RDWR
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        return RealFile(os.open(self.real_path(path), flags, 0o600), path)

    def list(self, path: str = "") -> list[str]:
        try:
            return sorted(os.listdir(self.real_path(path)))
        except FileNotFoundError:
            return []

    def exists(self, path: str) -> bool:
        return os.path.lexists(self.real_path(path))

    def make_directory(self, path: str) -> None:
        try:
            os.mkdir(self.real_path(path), 0o700)
        except FileExistsError:
            if not os.path.isdir(self.real_path(path)):
                raise

    def rename(self, old: str, new: str) -> None:
        os.replace(self.real_path(old), self.real_path(new))

    def remove(self, path: str) -> None:
        real = self.real_path(path)
        if os.path.isdir(real) and not os.path.islink(real):
            os.rmdir(real)
        else:
            os.unlink(real)

    def sync_directory(self, path: str = "") -> None:
        portability.sync_directory(self.real_path(path))

    def free_bytes(self) -> int:
        """Return the space available to an ordinary user, which excludes the blocks reserved for root."""
        stats = os.statvfs(self.root)
        return stats.f_bavail * stats.f_frsize

    def lock(self) -> None:
        """Take an exclusive lock on the data directory.

        Raises OSError if it is already locked, or if it is on a remote file system that was not explicitly allowed.
        """
        if self._lock_descriptor >= 0:
            raise BlockingIOError(errno.EAGAIN, "this process has already locked the data directory", self.root)
        if self._is_rejected:
            raise OSError(
                errno.ENOTSUP,
                f"the directory is on a file system of type {self.file_system}, where locks, syncs and memory-mapped "
                'files are not reliable. Use a local disk, or accept the risk with storage.remote_disk = "allow"',
                self.root,
            )
        path = os.path.join(self.root, LOCK_NAME)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            portability.lock_exclusively(descriptor)
        except BlockingIOError as error:
            os.close(descriptor)
            raise BlockingIOError(error.errno, "another process is using the data directory", self.root) from error
        except OSError as error:
            os.close(descriptor)
            raise OSError(error.errno, f"the directory cannot be locked: {error.strerror}", self.root) from error
        self._lock_descriptor = descriptor

    def unlock(self) -> None:
        if self._lock_descriptor >= 0:
            descriptor, self._lock_descriptor = self._lock_descriptor, -1
            os.close(descriptor)

    @property
    def reserved_bytes(self) -> int:
        """The disk space that is set aside for later use, in bytes.

        ``reserve`` sets space aside by enlarging the data directory's lock file, so this is that file's size. The
        reservation may be from an earlier process.
        """
        return os.fstat(self._lock_descriptor).st_size

    def reserve(self, count: int) -> None:
        """Set aside exactly ``count`` bytes of disk space, by allocating them to the lock file. 0 releases the space.

        If this raises OSError, nothing stays allocated.
        """
        os.ftruncate(self._lock_descriptor, 0)
        if count:
            try:
                portability.allocate(self._lock_descriptor, count)
            except OSError:
                os.ftruncate(self._lock_descriptor, 0)
                raise


def _read_mounts() -> str:
    try:
        with os.fdopen(os.open(MOUNTS, os.O_RDONLY), encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except OSError:
        return ""  # The system is not Linux.


def is_remote(mounts: str, real_path: str) -> bool:
    """Return whether the path is on a network or FUSE file system, according to the mount table ``mounts``."""
    kind = find_file_system(mounts, real_path) or ""
    if kind == "9p" and find_file_system(mounts, "/") == "9p":
        return False  # The gVisor sandbox presents its local disk as 9p.
    return kind in NETWORK_FILE_SYSTEMS or kind.startswith("fuse.")


def find_durability_risk(mounts: str, real_path: str) -> str | None:
    """Return why the file system that contains the path can lose synced data and how to fix that, or else None."""
    kind, options = _find_mount(mounts, real_path)
    if is_remote(mounts, real_path):
        return f"is on a network file system ({kind}), so accepted tasks may be lost. Move it to a local disk"
    if kind in MEMORY_FILE_SYSTEMS:
        return f"is in memory ({kind}) and is lost when the machine restarts. Move it to a disk"
    for option in options:
        if option in UNSAFE_MOUNT_OPTIONS:
            return (
                f"is on a file system ({kind}) that is mounted with `{option}`, which {UNSAFE_MOUNT_OPTIONS[option]}. A "
                "power loss can lose accepted tasks or corrupt the node. Remove that option, or use another disk"
            )
    return None


def find_file_system(mounts: str, real_path: str) -> str | None:
    """Return the type of the file system that contains the path, or None if it is unknown."""
    return _find_mount(mounts, real_path)[0]


def _find_mount(mounts: str, real_path: str) -> tuple[str | None, list[str]]:
    """Return the type and options of the file system that contains the path. ``mounts`` has the mountinfo format of
    proc(5).

    The longest mount point that contains the path wins. The fifth field of a line is the mount point, in which special
    characters are octal escapes. The type, the source and the options follow the " - " separator.
    """
    file_system, options, longest = None, "", 0
    for line in mounts.splitlines():
        mount, _, rest = line.partition(" - ")
        mount_point = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), mount.split(" ")[4]).rstrip("/")
        # A later mount on the same point hides the earlier one, so an equal length wins too.
        if len(mount_point) >= longest and (real_path + "/").startswith(mount_point + "/"):
            file_system, *_source, options = rest.split(" ")
            longest = len(mount_point)
    return file_system, options.split(",")


def _make_with_parents(real_path: str) -> None:
    """Create the directory and its parents, and make each new name durable."""
    missing = []
    ancestor = real_path
    while not os.path.isdir(ancestor):
        missing.append(ancestor)
        ancestor = os.path.dirname(ancestor)
    for path in reversed(missing):
        os.mkdir(path, 0o700)
        portability.sync_directory(os.path.dirname(path))
