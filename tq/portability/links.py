"""Keeps root from writing through a link that another user could have placed.

Root may use a directory that another user can change, such as a project that is mounted into a container. That user can
replace any name in it, or the directory itself, at any time, so checking it once would not be enough. Instead, every
change resolves its path one name at a time, and then uses the directory that it has checked. Only Linux can pin a
directory like that. On macOS, a link that appears between the check and the change is not detected.

For users other than root, these functions add no checks.
"""

import errno
import os
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, NamedTuple
lazy import tempfile

from tq.portability.users import LINKS_MAX, PinnedFile, pin_file, split_path, walk_path

SHARED_MEMORY: Final = "/dev/shm"


class UntrustedLink(OSError):
    """A link that root does not follow. ``strerror`` is a complete explanation."""

    def __init__(self, path: str, kind: str = "symbolic") -> None:
        super().__init__(
            errno.ELOOP,
            f"root does not write through the {kind} link {path}, because another user could have placed it. Run tq as "
            "that user, use the real path, or let only root own and change the link and its directory",
        )


class _Target(NamedTuple):
    """The end of a checked path. ``is_stable`` means that only root can make the path lead elsewhere."""

    file: PinnedFile
    is_stable: bool


def resolve_directory(path: str) -> str:
    """Return the path under which to use a queue or data directory, which need not exist yet. Raises OSError.

    For root, that is the real path. A user's link on the way, such as ``current`` in a deployment, may lead only to
    that user's own directory.
    """
    if not _is_root():
        return path
    names = split_path(_make_absolute(path))
    with ExitStack() as opened:
        return _resolve(pin_file(None, "/", opened), names, opened, iter(range(LINKS_MAX)))[0]


def resolve_file(path: str | os.PathLike[str]) -> str:
    """Return the real path of an output file. For root, ``resolve_directory``'s rule applies. Raises OSError."""
    return resolve_directory(os.fspath(path)) if _is_root() else os.path.realpath(path)


def open_guarded(path: str, flags: int) -> int:
    """Open a file like ``os.open``, with mode 600 for a new one. Raises OSError, such as ``UntrustedLink``."""
    if sys.platform == "win32" or not _is_root():
        return os.open(path, flags, 0o600)
    else:
        with ExitStack() as opened:
            directory, name = _find_entry(path, opened)
            with _enter(directory, name) as entry, ExitStack() as undo:
                descriptor = os.open(entry, flags | os.O_NOFOLLOW, 0o600)
                undo.callback(os.close, descriptor)
                if directory.file.is_exposed:
                    # The link's creator may have removed it again, to hide it from the count.
                    status, named = os.fstat(descriptor), os.lstat(entry)
                    if _is_hard_link(status) or _is_hard_link(named) or not os.path.samestat(status, named):
                        raise UntrustedLink(os.path.join(directory.file.path, name), "hard")
                undo.pop_all()
                return descriptor


@contextmanager
def guard_entry(path: str) -> Iterator[str]:
    """Yield the path to use in a call that does not follow its last name, such as ``os.unlink``. Raises OSError."""
    if not _is_root():
        yield path
        return
    parent, name = os.path.split(path)
    with ExitStack() as opened, _enter(_walk(parent, opened), name) as entry:
        yield entry


@contextmanager
def guard_files(directory: str, names: Sequence[str]) -> Iterator[str]:
    """Yield the directory in which a library may open these files itself. They may be created. Raises OSError."""
    paths = [os.path.join(directory, name) for name in names]
    if all(is_stable_path(path) for path in paths):
        yield directory
        return
    with ExitStack() as opened:
        files = [_pin_guarded(path, opened) for path in paths]
        parent = _walk(directory, opened).file
        if not parent.is_exposed and not any(pin_file(parent, name, opened).is_link for name in names):
            yield parent.pinned_path
            return
        # A container with a read-only root file system may have no other temporary directory.
        base = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else None
        private = opened.enter_context(tempfile.TemporaryDirectory(prefix="tq-", dir=base))
        for name, file in zip(names, files, strict=True):
            os.symlink(file, os.path.join(private, name))
        yield private


def is_stable_path(path: str) -> bool:
    """Return False if this process is root, and another user can put a link at the path or on the way to it.

    Raises OSError, such as ``UntrustedLink`` if that has already happened.
    """
    if not _is_root():
        return True
    with ExitStack() as opened:
        directory, _name = _find_entry(path, opened)
        return directory.is_stable and not directory.file.is_exposed


def make_directory_private(path: str) -> None:
    """Give a directory mode 700, unless root would then mistake another user's hard link for its own."""
    descriptor = open_guarded(path, os.O_RDONLY)
    try:
        mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
        os.chmod(descriptor, 0o700)
        if _is_root() and mode & (stat.S_IWGRP | stat.S_IWOTH):
            for name in os.listdir(descriptor):
                with suppress(FileNotFoundError):
                    if _is_hard_link(os.lstat(name, dir_fd=descriptor)):
                        os.chmod(descriptor, mode)
    finally:
        os.close(descriptor)


def _is_root() -> bool:
    return sys.platform != "win32" and os.geteuid() == 0


def _pin_guarded(path: str, opened: ExitStack) -> str:
    """Create a file if necessary, and return a path that keeps leading to it.

    The file does not stay open, because closing it later would release the POSIX locks that a library has taken.
    """
    descriptor = open_guarded(path, os.O_RDWR | os.O_CREAT)
    try:
        file = PinnedFile(path, descriptor, os.fstat(descriptor))
        if sys.platform == "linux":
            pinned = os.open(file.pinned_path, os.O_PATH)
            opened.callback(os.close, pinned)
            return file._replace(descriptor=pinned).pinned_path
        else:
            return path
    finally:
        os.close(descriptor)


def _make_absolute(path: str) -> str:
    return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)  # `abspath` would misread "link/..".


def _resolve(
    directory: PinnedFile, names: list[str], opened: ExitStack, budget: Iterator[int]
) -> tuple[str, PinnedFile]:
    """Return the real path of ``names`` below a directory, and the last part of that path that exists."""
    real = directory.path
    for name in names:
        if real != directory.path:  # An earlier name is missing.
            real = os.path.normpath(os.path.join(real, name))
            continue
        try:
            part = pin_file(directory, name, opened)
        except OSError:  # Creating or opening the directory reports that.
            real = os.path.join(real, name)
            continue
        if not part.is_link:
            real, directory = part.path, part
        elif next(budget, None) is None:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), part.path)
        else:
            real, directory = _resolve(directory, split_path(part.read_link()), opened, budget)
            if part.status.st_uid not in (0, directory.status.st_uid):
                raise UntrustedLink(part.path)
    return real, directory


def _is_hard_link(status: os.stat_result) -> bool:
    return status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)


def _check_link(directory: PinnedFile, link: PinnedFile) -> None:
    # A user with write access to the directory can move a root-owned link into it.
    if link.status.st_uid or directory.is_exposed:
        raise UntrustedLink(link.path)


def _walk(path: str, opened: ExitStack) -> _Target:
    """Pin a directory, following only root's own links."""
    parts = walk_path(_make_absolute(path), opened)
    directory, is_stable = next(parts), True
    for part in parts:
        is_sticky = not directory.status.st_uid and bool(directory.status.st_mode & stat.S_ISVTX)
        is_stable &= not directory.is_exposed or (is_sticky and not part.status.st_uid)
        if part.is_link:
            _check_link(directory, part)
        else:
            directory = part
    return _Target(directory, is_stable)


def _find_entry(path: str, opened: ExitStack) -> tuple[_Target, str]:
    """Return the directory and the name to which a path leads through root's own links. The file need not exist."""
    is_stable = True
    for _ in range(LINKS_MAX):
        parent, name = os.path.split(path)
        directory = _walk(parent, opened)
        is_stable &= directory.is_stable
        try:
            entry = pin_file(directory.file, name or ".", opened)
        except FileNotFoundError:
            entry = None
        if entry is None or not entry.is_link:
            return _Target(directory.file, is_stable), name
        _check_link(directory.file, entry)
        path = os.path.join(directory.file.path, entry.read_link())
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)


@contextmanager
def _enter(directory: _Target, name: str) -> Iterator[str]:
    path = os.path.join(directory.file.path, name)
    entry = path if directory.is_stable else os.path.join(directory.file.pinned_path, name)
    try:
        yield entry
    except OSError as error:
        if error.filename == entry:
            error.filename = path
        raise
