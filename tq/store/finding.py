"""The stored description of corruption that was found in a store that remains in use."""

from contextlib import closing
from threading import Lock
from typing import Final

from tq import limits
from tq.errors import StorageFailed
from tq.system import Disk

FILE_NAME: Final = "finding"
TEXT_BYTES_MAX: Final = 4 * limits.KIB


class StoredFinding:
    """The first finding in the store in ``directory``. It lasts until the store's file is replaced.

    A finding must never stop a node or block its start, so a failure to write or read it becomes part of its text.
    """

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._path = f"{directory}/{FILE_NAME}"
        self._lock = Lock()
        self.text = self._read() if disk.exists(self._path) else None

    def record(self, text: str) -> None:
        """Store a finding, unless there already is one. Any thread may call this."""
        with self._lock:
            if self.text is not None:
                return
            self.text = text
            try:
                with closing(self._disk.open(self._path, create=True)) as file:
                    file.append(text.encode(errors="replace"))
                    file.sync()
                self._disk.sync_directory(self._directory)
            except OSError as error:
                self.text = f"{text}. The node also cannot write {self._path}: {error.strerror or error}"

    def clear(self) -> None:
        """Delete the finding. Raises StorageFailed."""
        self.text = None
        try:
            if self._disk.exists(self._path):
                self._disk.remove(self._path)
                self._disk.sync_directory(self._directory)
        except OSError as error:
            raise StorageFailed(f"cannot remove {self._path}: {error.strerror or error}") from error

    def _read(self) -> str:
        summary = f"the file {self._path} records that the store is corrupt"
        try:
            with closing(self._disk.open(self._path)) as file:
                return file.read(0, TEXT_BYTES_MAX).decode(errors="replace") or summary
        except OSError as error:
            return f"{summary}, but cannot be read: {error.strerror or error}"
