"""What a process has only one of, and a handler may change: its folder, environment, ``sys.path``,
umask, signals, standard streams, limits and settings. A child process puts them back between two tasks,
so that none finds what another has left.

Threads and event loops share them with all that runs there: most cannot be put back while others work. Put back is what
nobody can work with, lowered limits and closed streams. And child processes begin as the worker did.
"""

from __future__ import annotations

import locale
import os
import signal
import socket
import sys
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tq.worker.process_state import forks
from tq.worker.process_state.rlimits import SavedLimits

FD_MAX: Final = 4_096
RESTORED_SIGNALS: Final = (
    signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD, signal.SIGALRM, signal.SIGPIPE, signal.SIGUSR1, signal.SIGUSR2,
)  # fmt: skip
"""Those that programs take: to ask for each costs a microsecond or two."""
STREAMS: Final = ("stdin", "stdout", "stderr")
SETTINGS: Final[tuple[tuple[Callable[[], Any], Callable[[Any], Any]], ...]] = (
    (partial(locale.setlocale, locale.LC_ALL), partial(locale.setlocale, locale.LC_ALL)),
    (socket.getdefaulttimeout, socket.setdefaulttimeout),
    (sys.getswitchinterval, sys.setswitchinterval),
)
"""How to ask for each, and how to set it."""


class ProcessState:
    """As they are now."""

    def __init__(self) -> None:
        try:
            self.directory: str | None = os.getcwd()
        except OSError:  # it was removed
            self.directory = None
        self.environ = dict(os.environ)
        self.umask = os.umask(0o077)
        os.umask(self.umask)


class WorkerProcessState:
    """Those of the worker itself. ``look`` now and then, on any thread."""

    def __init__(self) -> None:
        self._limits = SavedLimits()
        self._identities = [_file_identity(number) for number in range(len(STREAMS))]

    def restore(self) -> list[str]:
        """What was put back."""
        found = self._limits.restore()
        for number, name in enumerate(STREAMS):
            if getattr(getattr(sys, name), "closed", False):
                is_there = self._identities[number] is not None and _file_identity(number) == self._identities[number]
                setattr(
                    sys, name, _open_stream(number if is_there else os.open(os.devnull, os.O_RDWR), is_input=not number)
                )
                found.append(f"sys.{name}")
        return found


class ChildProcessState(ProcessState):
    """Those of a child process. ``restore`` is called on its main thread, where nothing else runs."""

    def __init__(self) -> None:
        super().__init__()
        self.limits = SavedLimits()
        self._settings = [get() for get, _set in SETTINGS]
        self._warning_filters = list(warnings.filters)
        self._path = list(sys.path)
        self._signals = {number: signal.getsignal(number) for number in RESTORED_SIGNALS}
        self._raw_environ = dict(os.environb)  # a third of the time to compare
        self._streams = {name: getattr(sys, name) for name in STREAMS}
        self._fd_backups = [_back_up_fd(number) for number in range(len(STREAMS))]

    def restore(self) -> None:
        if self.directory is not None and _current_directory() != self.directory:
            _try_chdir(self.directory)
        os.umask(self.umask)
        if sys.path != self._path:
            sys.path[:] = self._path
        for (get, set_), value in zip(SETTINGS, self._settings, strict=True):
            if get() != value:
                set_(value)
        if any(one[0] == "error" and one not in self._warning_filters for one in warnings.filters):
            warnings.resetwarnings()
            warnings.filters[:] = self._warning_filters  # type: ignore[index]
        self._restore_environ()
        self._restore_signals()
        self._restore_streams()

    def _restore_environ(self) -> None:
        raw, get = self._raw_environ, os.environb.get
        if len(os.environb) == len(raw) and all(get(name) == value for name, value in raw.items()):
            return
        now = dict(os.environ)
        for name in now.keys() - self.environ.keys():
            del os.environ[name]
        for name, value in self.environ.items():
            if now.get(name) != value:
                os.environ[name] = value

    def _restore_signals(self) -> None:
        signal.alarm(0)  # it would hit the next task
        for number, handler in self._signals.items():
            if handler is not None and signal.getsignal(number) is not handler:
                signal.signal(number, handler)

    def _restore_streams(self) -> None:
        for number, (name, stream) in enumerate(self._streams.items()):
            copy = self._fd_backups[number]
            if copy is not None and _file_identity(number) != copy.identity:
                copy.restore(number)
            if stream is None:
                continue
            if stream.closed:
                stream = self._streams[name] = _open_stream(number, is_input=not number)
            if getattr(sys, name) is not stream:
                setattr(sys, name, stream)
            if number:
                _flush(stream)


class FdBackup:
    """Of a descriptor, under a number that nobody else uses."""

    def __init__(self, number: int, place: int) -> None:
        self.fd = os.dup2(number, place, inheritable=False)
        self.identity = _file_identity(number)
        forks.close_on_fork(self)

    def restore(self, number: int) -> None:
        if _file_identity(self.fd) == self.identity:  # else it was closed as well
            os.dup2(self.fd, number)

    def close(self) -> None:
        if _file_identity(self.fd) == self.identity:
            os.close(self.fd)


def high_fd(place: int) -> int:
    """Of descriptors, from the top. Who closes what he does not own mostly begins at 3, and new files get low ones."""
    most = os.sysconf("SC_OPEN_MAX")
    return (min(most, FD_MAX) if most > 0 else FD_MAX) - 1 - place


def _back_up_fd(number: int) -> FdBackup | None:
    try:
        return FdBackup(number, high_fd(1 + number))
    except OSError:  # the process began without
        return None


def _file_identity(number: int) -> tuple[int, int] | None:
    try:
        facts = os.fstat(number)
    except OSError:
        return None
    return facts.st_dev, facts.st_ino


def _current_directory() -> str | None:
    try:
        return os.getcwd()
    except OSError:
        return None


def _try_chdir(folder: str) -> None:
    try:
        os.chdir(folder)
    except OSError:  # it is gone, and so it is for everybody
        return


def _open_stream(number: int, *, is_input: bool) -> object:
    return os.fdopen(number, "r" if is_input else "w", closefd=False, encoding="utf-8", errors="backslashreplace")


def _flush(stream: object) -> None:
    try:
        stream.flush()  # type: ignore[attr-defined]
    except (OSError, ValueError):  # nobody reads it
        return
