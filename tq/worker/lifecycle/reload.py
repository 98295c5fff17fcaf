"""``tq worker --reload``, which restarts the worker when a file of the user's code changes. Intended for development.

The worker drains and then replaces its program with ``exec``. Nothing of the old code remains, and the process ID stays
the same. Files are polled for their modification time and size twice per second, which needs no library and works on
every file system. The watched files are those of the imported modules, except the standard library, installed packages
and tq. The files in ``FILE_SOURCES`` are compared by content instead.

If the code cannot be loaded, the worker logs the error and waits for the next change. It then also watches the code's
directories, because a missing file may be created next.
"""

import os
import sys
import sysconfig
import threading
import traceback
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Final, NoReturn

from tq.attempt.logger import get_log
from tq.errors import ConfigError, ResourceFailed, TqError
from tq.system import RealClock
from tq.worker.lifecycle.import_errors import skip_loader_frames
from tq.worker.lifecycle.interpreter import original_command, original_environ

POLL_S: Final = 0.5
_NOW_MS: Final = RealClock().wall_ms
Fingerprint = object
FILE_SOURCES: Final[set[Callable[[], Iterable[str]]]] = set()
"""Framework hooks that list generated files to watch, such as compiled translations."""


def user_module_files(modules: Iterable[ModuleType] | None = None) -> set[str]:
    """Return the paths of the user's own modules among ``modules``, which defaults to all imported modules."""
    paths = set()
    for module in list(sys.modules.values()) if modules is None else modules:
        path = getattr(module, "__file__", None)
        if isinstance(path, str) and not is_installed(path):
            paths.add(path)
    return paths


def is_installed(path: str) -> bool:
    """Return whether the file belongs to the standard library, an installed package or tq, rather than to the user."""
    return path.startswith(_INSTALLED_PATHS) or any(f"{os.sep}{name}{os.sep}" in path for name in _PACKAGE_DIRECTORIES)


_PACKAGE_DIRECTORIES: Final = ("site-packages", "dist-packages")  # Debian uses dist-packages.
_TQ_PATH = os.path.abspath(sys.modules["tq"].__path__[0])
_INSTALLED_PATHS = tuple(
    os.path.join(directory, "")
    for directory in {_TQ_PATH, *(sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib"))}
)


def traceback_files(error: BaseException) -> set[str]:
    """Return the user's files that appear in the tracebacks or syntax errors of an exception chain."""
    paths: set[str] = set()
    seen: set[int] = set()
    to_visit: list[BaseException | None] = [error]
    while to_visit:
        current = to_visit.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        paths.update(frame.filename for frame in traceback.extract_tb(current.__traceback__))
        if isinstance(current, SyntaxError) and current.filename:
            paths.add(current.filename)
        to_visit += [current.__cause__, current.__context__]
    return {path for path in paths if os.path.isabs(path) and not is_installed(path)}


class ChangeDetector:
    """Detects changes by comparing each file with its state when it was first seen.

    ``since_ms`` is the Unix time at which the code started loading. A file that was modified after that counts as
    changed even on first sight, because people save files during slow imports. A file with a future timestamp does not
    count, or the worker would restart forever. One of the ``directories`` changes when a Python file is added to or
    removed from it.
    """

    def __init__(
        self,
        since_ms: int,
        files: Callable[[], set[str]] = user_module_files,
        directories: Iterable[str] = (),
        now_ms: Callable[[], int] = _NOW_MS,
    ) -> None:
        self._since_ns = since_ms * 1_000_000
        self._now_ms = now_ms
        self._files = files  # Returns the paths of the files to watch.
        self._directories = list(directories)  # Watched for Python files that are added or removed.
        self._fingerprints: dict[str, Fingerprint] = {}  # The state of each path when it was first seen.
        self._changed_path: str | None = None  # The first change that was detected.
        self.poll()

    def poll(self) -> str | None:
        """Return the path of a changed file or directory, or None. After a change, it keeps returning that path."""
        if self._changed_path is not None:
            return self._changed_path
        for path, fingerprint in self._scan():
            if path not in self._fingerprints:
                self._fingerprints[path] = fingerprint
                if isinstance(fingerprint, tuple) and self._since_ns < fingerprint[0] <= self._now_ms() * 1_000_000:
                    self._changed_path = path
            elif self._fingerprints[path] != fingerprint:
                self._changed_path = path
        return self._changed_path

    def _scan(self) -> Iterator[tuple[str, Fingerprint]]:
        """Yield each watched path with its fingerprint. A file stays watched even if ``_files`` stops returning it.

        A file's fingerprint is its modification time and size. A directory's is the set of its Python files.
        """
        for path in self._files() | self._fingerprints.keys() - set(self._directories):
            yield path, file_fingerprint(path)
        for directory in self._directories:
            yield directory, _list_python_files(directory)


def file_fingerprint(path: str) -> Fingerprint:
    """Return the file's modification time in nanoseconds and its size, or None if it is missing."""
    try:
        stat = os.stat(path)
    except OSError:
        return None  # An editor may be about to replace the file.
    return stat.st_mtime_ns, stat.st_size


def _list_python_files(directory: str) -> Fingerprint:
    try:
        return frozenset(name for name in os.listdir(directory) if name.endswith(".py"))
    except OSError:
        return None


def _scan_generated_files() -> set[tuple[str, int | None]]:
    """Return each file's path and checksum. An app may rewrite these files whenever it starts or runs a task."""
    return {(path, _checksum(path, file_fingerprint(path))) for source in FILE_SOURCES for path in source()}


@lru_cache(maxsize=4096)
def _checksum(path: str, _cache_key: Fingerprint) -> int | None:
    try:
        return zlib.crc32(Path(path).read_bytes())
    except OSError:
        return None


class FileWatcher(threading.Thread):
    """A thread that calls ``on_change`` once, with the path of the first file that changes."""

    def __init__(self, since_ms: int, on_change: Callable[[str], None]) -> None:
        super().__init__(name="tq-reload", daemon=True)
        self._detector = ChangeDetector(since_ms)
        self._generated_files = _scan_generated_files()
        self._on_change = on_change
        self._stopped = threading.Event()

    def stop(self) -> None:
        self._stopped.set()

    def poll(self) -> str | None:
        """Return the path of a changed file, or None."""
        changes = self._generated_files ^ _scan_generated_files()
        return self._detector.poll() or next((path for path, _ in changes), None)

    def run(self) -> None:
        while not self._stopped.wait(POLL_S):
            path = self.poll()
            if path is not None:
                self._on_change(path)
                return


def run_or_wait_for_change(
    run: Callable[[], int], since_ms: int, wait: Callable[[float], object], restart_code: int
) -> int:
    """Return ``run()``. If the user's code prevents startup, log why, wait for a change, and return ``restart_code``.

    ``since_ms`` is the current Unix time, and ``wait`` sleeps for a number of seconds.
    """
    log = get_log()
    try:
        return run()
    except Exception as error:
        if isinstance(error, TqError) and not isinstance(error, (ConfigError, ResourceFailed)):
            raise  # The worker started and a broker rejected it, which no code change can fix.
        paths = user_module_files() | traceback_files(error)
        directories = {os.getcwd(), *(os.path.dirname(path) for path in paths)}
        detector = ChangeDetector(since_ms, lambda: paths | _all_python_files(directories), sorted(directories))
        if isinstance(error, ConfigError):
            log.error("worker failed to start, waiting for a code change", error=error.message)
        else:
            error.__traceback__ = skip_loader_frames(error.__traceback__)
            log.error("worker failed to start, waiting for a code change", exc_info=error)
        path = detector.poll()
        while path is None:
            wait(POLL_S)
            path = detector.poll()
        log.info("worker restarting", reason=f"{path} changed")
        return restart_code


def _all_python_files(directories: set[str]) -> set[str]:
    paths: set[str] = set()
    for directory in directories:
        names = _list_python_files(directory)
        if isinstance(names, frozenset):  # Otherwise the directory cannot be read.
            paths.update(os.path.join(directory, name) for name in names)
    return paths


HAS_REGISTERED_VARIABLE: Final = "TQ_WORKER_LET_IN"
"""The environment variable that tells a restarted worker that the brokers accepted it before the restart."""


def restart_process(directory: str, environ: dict[str, str]) -> NoReturn:
    """Replace this process with a new run of its original command line, in its original directory.

    A signal that arrives meanwhile has its default effect, which is safe because no task has been claimed yet.
    """
    os.chdir(directory)
    os.execve(sys.executable, original_command(), original_environ(environ))
