"""The interfaces through which deterministic code uses the clock, randomness and the disk."""

from typing import Protocol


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
        """Return the sorted names in a directory, or an empty list if it does not exist.

        A real directory can also contain other programs' hidden files, such as macOS's ``._NAME``. They are omitted.
        """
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
