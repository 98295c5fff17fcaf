"""The recorded calls that change files in one directory, ordered by their start.

Paths are relative to that directory. A ``Mark`` is a line that the process wrote to its acknowledgement log (the
acknowledgement log), which is outside the directory. It records what had been acknowledged at that point.
"""

import os
from pathlib import Path

import attrs


@attrs.frozen
class Create:
    """The creation of a new file."""

    path: str


@attrs.frozen
class MakeDirectory:
    path: str


@attrs.frozen
class Write:
    """A write at ``offset``, or an append if that is None. With ``is_synced`` (O_DSYNC), it is durable on return."""

    path: str
    offset: int | None
    data: bytes = attrs.field(repr=lambda data: f"<{len(data)} bytes>")
    is_synced: bool = False


@attrs.frozen
class Truncate:
    path: str
    size: int


@attrs.frozen
class Sync:
    """An fsync of a file or a directory."""

    path: str


@attrs.frozen
class Rename:
    old: str
    new: str


@attrs.frozen
class Remove:
    path: str


@attrs.frozen
class Mark:
    line: str


Call = Create | MakeDirectory | Write | Truncate | Sync | Rename | Remove | Mark


class RecordingFailed(Exception):
    """The process failed, or made a call that the recording cannot represent."""


class Translator:
    """Converts successful system calls, with absolute paths, into ``Call`` objects.

    Create it before the process starts, so that existing files are not recorded as created.
    """

    def __init__(self, root: str, ack_log: str) -> None:
        self.calls: list[Call] = []
        self._root = root
        self._ack_log = ack_log
        directory = Path(root)
        self._names = (
            {str(path.relative_to(directory)) for path in directory.rglob("*")} if directory.exists() else set()
        )
        self._flags: dict[int, int] = {}

    def opened(self, descriptor: int, path: str, flags: int) -> None:
        self._flags[descriptor] = flags
        name = self._relative(path)
        if name is None:
            return
        if flags & os.O_CREAT and name not in self._names:
            self._names.add(name)
            self.calls.append(Create(name))
        if flags & os.O_TRUNC:
            self.calls.append(Truncate(name, 0))

    def wrote(self, descriptor: int, path: str, offset: int, data: bytes) -> None:
        """Record a write. ``offset`` is ignored if the file was opened for appending."""
        flags = self._flags.get(descriptor, 0)
        if path == self._ack_log:
            self.calls += [Mark(line) for line in data.decode().splitlines()]
        elif (name := self._relative(path)) is not None:
            at = None if flags & os.O_APPEND else offset
            self.calls.append(Write(name, at, data, bool(flags & os.O_DSYNC)))

    def truncated(self, path: str, size: int) -> None:
        if (name := self._relative(path)) is not None:
            self.calls.append(Truncate(name, size))

    def synced(self, path: str) -> None:
        if (name := self._relative(path)) is not None:
            self.calls.append(Sync(name))

    def renamed(self, old: str, new: str) -> None:
        if (name := self._relative(old)) is not None:
            self.calls.append(Rename(name, self._inside(new)))
            moved = {path_name for path_name in self._names if path_name == name or path_name.startswith(name + "/")}
            self._names -= moved
            self._names |= {self._inside(new) + path_name[len(name) :] for path_name in moved}

    def made_directory(self, path: str) -> None:
        if (name := self._relative(path)) is not None and name:  # The root always exists.
            self.calls.append(MakeDirectory(name))

    def removed(self, path: str) -> None:
        if (name := self._relative(path)) is not None:
            self._names.discard(name)
            self.calls.append(Remove(name))

    def reject_unsupported(self, operation: str, path: str) -> None:
        """Raise ``RecordingFailed`` if an unsupported operation affects a recorded file."""
        if self._relative(path) is not None:
            raise RecordingFailed(f"{operation} of {path}: the recorder does not support this operation")

    def _relative(self, path: str) -> str | None:
        if path == self._root:
            return ""
        return path[len(self._root) + 1 :] if path.startswith(self._root + "/") else None

    def _inside(self, path: str) -> str:
        name = self._relative(path)
        if name is None:
            raise RecordingFailed(f"a file left the directory for {path}")
        return name
