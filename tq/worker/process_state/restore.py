"""Restores process-wide state that a handler may change.

This covers the working directory, environment, ``sys.path``, umask, signals, timers, standard streams, limits and
interpreter settings. A child process restores all of them between tasks, so that no task sees another's changes. After
a change that cannot be undone, such as a lower priority, the child is replaced.

The state of modules, such as caches, logging handlers and the seed of ``random``, is deliberately kept. So are warning
filters that do not raise. A library that a task imports sets up such state only once, and later tasks rely on it.

In the worker's main process, concurrent handlers share this state, so most of it cannot be restored safely. Only
changes that would break every task are undone there: lowered limits and closed streams. New child processes start with
the worker's original state.

Leaked threads and file descriptors cannot be restored. A child process with too many is replaced. The worker's own
counts are sent with each heartbeat, and logged when they grow too large.
"""

import decimal
import gc
import locale
import logging
import operator
import os
import resource
import signal
import socket
import sys
import tempfile
import threading
import warnings
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, Final

from tq import portability
from tq.attempt import forks
from tq.attempt.logger import get_log
from tq.runtime.environment import get_raw_environ, get_raw_signal_handler
from tq.worker.process_state.environment import describe_green_patches

FD_MAX: Final = 4_096
RESTORED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGCHLD,
    signal.SIGALRM,
    signal.SIGPIPE,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGQUIT,
    signal.SIGVTALRM,
    signal.SIGPROF,
    signal.SIGXCPU,
)
"""The signals that programs commonly handle. Checking all signals would cost a microsecond or two each."""
CPU_TIMERS: Final = (signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)
STREAMS: Final = ("stdin", "stdout", "stderr")


SETTINGS: Final[tuple[tuple[Callable[[], Any], Callable[[Any], Any]], ...]] = (
    (sys.gettrace, sys.settrace),
    (sys.getprofile, sys.setprofile),
    (partial(locale.setlocale, locale.LC_ALL), partial(locale.setlocale, locale.LC_ALL)),
    (socket.getdefaulttimeout, socket.setdefaulttimeout),
    (sys.getswitchinterval, sys.setswitchinterval),
    (sys.get_int_max_str_digits, sys.set_int_max_str_digits),
    (gc.isenabled, lambda is_enabled: gc.enable() if is_enabled else gc.disable()),
    (gc.get_threshold, lambda thresholds: gc.set_threshold(*thresholds)),
    (partial(getattr, logging.root.manager, "disable"), logging.disable),
    (partial(signal.pthread_sigmask, signal.SIG_BLOCK, ()), partial(signal.pthread_sigmask, signal.SIG_SETMASK)),
    (lambda: tempfile.tempdir, partial(setattr, tempfile, "tempdir")),  # It caches a task's value of TMPDIR.
    (lambda: list(sys.argv), lambda argv: setattr(sys, "argv", list(argv))),
)
"""The getter and setter of each restored setting."""


class ProcessState:
    """The working directory, environment and umask at the time of construction."""

    def __init__(self) -> None:
        try:
            self.directory: str | None = os.getcwd()
        except OSError:  # The directory was removed.
            self.directory = None
        self.environ = dict(os.environ)
        # The umask can be read only by setting it, so set it back immediately.
        self.umask = os.umask(0o077)
        os.umask(self.umask)


class WorkerProcessState:
    """The state of the worker's main process. Call ``restore`` periodically, from any thread."""

    def __init__(self) -> None:
        self._limits = SavedLimits()
        self._has_reported_patches = False
        # The device and inode of stdin, stdout and stderr, which later show whether they are still the same files.
        self._identities = [_file_identity(number) for number in range(len(STREAMS))]

    def restore(self) -> list[str]:
        """Undo a handler's lowering of resource limits or closing of standard streams, and return what was restored.

        A closed stream is reopened on its descriptor if that still refers to the original file. Otherwise it is pointed
        at ``/dev/null``, because the descriptor may now belong to another file.

        The patches of gevent and eventlet cannot be undone, so they are only logged.
        """
        if not self._has_reported_patches and (problem := describe_green_patches()) is not None:
            self._has_reported_patches = True
            get_log().error("task code has monkey-patched the worker", hint=problem)
        restored = self._limits.restore()
        for fd, name in enumerate(STREAMS):
            if getattr(getattr(sys, name), "closed", False):
                # Descriptor 0 is stdin, the only input.
                is_original = self._identities[fd] is not None and _file_identity(fd) == self._identities[fd]
                setattr(sys, name, _open_stream(fd if is_original else os.open(os.devnull, os.O_RDWR), is_input=not fd))
                restored.append(f"sys.{name}")
        return restored


class ChildProcessState(ProcessState):
    """The state of a child process. Call ``restore`` on its main thread, between tasks."""

    def __init__(self) -> None:
        super().__init__()
        self.limits = ChildLimits()
        # A task's context variables start as a copy of this thread's, so it would share and modify the same object.
        self._decimal_context = decimal.getcontext().copy()
        # A timer that is already running belongs to a profiler.
        self._unused_timers = [timer for timer in CPU_TIMERS if not any(signal.getitimer(timer))]
        self._settings = [get() for get, _set in SETTINGS]
        self._warning_filters = list(warnings.filters)
        self._path = list(sys.path)
        self._signals = {number: signal.getsignal(number) for number in RESTORED_SIGNALS}
        self._raw_handlers = list(map(get_raw_signal_handler, RESTORED_SIGNALS))
        self._raw_environ = copy(get_raw_environ())
        self._streams = {name: getattr(sys, name) for name in STREAMS}
        # Duplicates of descriptors 0, 1 and 2, in case a task closes or redirects them.
        self._fd_backups = [_back_up_fd(number) for number in range(len(STREAMS))]

    def restore(self) -> None:
        """Undo the last task's changes to this process. Resource limits are restored separately, and earlier.

        Warning filters are reset only if the task added one that turns warnings into errors.
        """
        if self.directory is not None and _current_directory() != self.directory:
            _try_chdir(self.directory)
        os.umask(self.umask)
        if sys.path != self._path:
            sys.path[:] = self._path
        for (get, set_), value in zip(SETTINGS, self._settings, strict=True):
            if get() != value:
                set_(value)
        if warnings.filters != self._warning_filters and any(
            entry[0] == "error" and entry not in self._warning_filters for entry in warnings.filters
        ):
            warnings.resetwarnings()
            warnings.filters[:] = self._warning_filters  # type: ignore[index]
        decimal.setcontext(self._decimal_context.copy())
        self._restore_environ()
        self._restore_signals()
        self._restore_streams()

    def _restore_environ(self) -> None:
        if self._raw_environ is not None and get_raw_environ() == self._raw_environ:
            return
        current = dict(os.environ)
        for name in current.keys() - self.environ.keys():
            del os.environ[name]
        for name, value in self.environ.items():
            if current.get(name) != value:
                os.environ[name] = value
        portability.reload_time_zone()  # The task may have applied its value of TZ.

    def _restore_signals(self) -> None:
        signal.alarm(0)  # A pending alarm would interrupt the next task.
        for timer in self._unused_timers:
            signal.setitimer(timer, 0)
        if all(map(operator.is_, map(get_raw_signal_handler, RESTORED_SIGNALS), self._raw_handlers, strict=True)):
            return
        for number, handler in self._signals.items():
            # None stands for a handler that was not installed from Python, which Python cannot put back.
            if handler is not None and signal.getsignal(number) is not handler:
                signal.signal(number, handler)

    def _restore_streams(self) -> None:
        """Point stdin, stdout and stderr back at their original files, reopen closed ones, and flush the outputs."""
        for fd, (name, stream) in enumerate(self._streams.items()):
            backup = self._fd_backups[fd]
            # A different identity means that the task closed or redirected the descriptor.
            if backup is not None and _file_identity(fd) != backup.identity:
                backup.restore(fd)
            if stream is None:
                continue
            if stream.closed:
                stream = self._streams[name] = _open_stream(fd, is_input=not fd)
            if getattr(sys, name) is not stream:
                setattr(sys, name, stream)
            # Descriptor 0 is stdin, which needs no flush.
            if fd:
                _flush(stream)


class FdBackup:
    """A duplicate of a standard descriptor, under a high number that nothing else uses."""

    def __init__(self, fd: int, backup_fd: int) -> None:
        self.fd = os.dup2(fd, backup_fd, inheritable=False)
        self.identity = _file_identity(fd)
        forks.close_on_fork(self)

    def restore(self, fd: int) -> None:
        """Point the standard descriptor ``fd`` back at its original file, if the backup still refers to that file."""
        if _file_identity(self.fd) == self.identity:  # Otherwise the handler closed the backup too.
            os.dup2(self.fd, fd)

    def close(self) -> None:
        """Close the backup, unless a handler has already closed it and its number may belong to another file."""
        if _file_identity(self.fd) == self.identity:
            os.close(self.fd)


def high_fd(offset: int) -> int:
    """Return the descriptor number that is ``offset`` below the highest one.

    High numbers are safest, because new files get low ones, and code that closes descriptors it does not own usually
    starts at 3.
    """
    limit = os.sysconf("SC_OPEN_MAX")
    return (min(limit, FD_MAX) if limit > 0 else FD_MAX) - 1 - offset


def _back_up_fd(fd: int) -> FdBackup | None:
    """Duplicate a standard descriptor under a high number, or return None if it is not open.

    The highest number (offset 0) is left for the pipe to the worker.
    """
    try:
        return FdBackup(fd, high_fd(1 + fd))
    except OSError:  # The process started without this descriptor.
        return None


def _file_identity(fd: int) -> tuple[int, int] | None:
    """Return the device and inode that the descriptor refers to, or None if it is closed."""
    try:
        stat = os.fstat(fd)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino


def _current_directory() -> str | None:
    try:
        return os.getcwd()
    except OSError:
        return None


def _try_chdir(directory: str) -> None:
    try:
        os.chdir(directory)
    except OSError:  # The directory was removed, so there is nothing to restore.
        return


def _open_stream(fd: int, *, is_input: bool) -> object:
    return os.fdopen(fd, "r" if is_input else "w", closefd=False, encoding="utf-8", errors="backslashreplace")


def _flush(stream: object) -> None:
    try:
        stream.flush()  # type: ignore[attr-defined]
    except OSError, ValueError:  # The stream or its reader is closed.
        return


# ---- the recursion limit and resource limits ---------------------------------------------------------

RLIMITS: Final = {
    name: getattr(resource, name)
    for name in (
        "RLIMIT_AS",
        "RLIMIT_CPU",
        "RLIMIT_DATA",
        "RLIMIT_FSIZE",
        "RLIMIT_NOFILE",
        "RLIMIT_NPROC",
        "RLIMIT_STACK",
    )
    if hasattr(resource, name)
}


class SavedLimits:
    """The process's limits at the time of construction."""

    def __init__(self) -> None:
        self.is_unrestorable = False  # Whether a hard limit was lowered, which this process cannot undo.
        self._recursion_limit = sys.getrecursionlimit()
        self._soft_limits = {name: resource.getrlimit(kind)[0] for name, kind in RLIMITS.items()}

    def restore(self) -> list[str]:
        """Raise the limits that have been lowered, as far as possible, and return their names."""
        lowered = []
        if sys.getrecursionlimit() < self._recursion_limit:
            sys.setrecursionlimit(self._recursion_limit)
            lowered.append("recursion")
        for name, kind in RLIMITS.items():
            soft, hard = resource.getrlimit(kind)
            if soft != self._soft_limits[name] and _is_less(soft, self._soft_limits[name]):
                # A process cannot raise its hard limit again, so the soft limit can be restored only up to that value.
                if _is_less(hard, self._soft_limits[name]):
                    self.is_unrestorable = True
                    self._soft_limits[name] = hard
                resource.setrlimit(kind, (self._soft_limits[name], hard))
                lowered.append(name)
        return lowered


class ChildLimits(SavedLimits):
    """A child process's limits, including the restrictions that only a new process is certain to be free of."""

    def __init__(self) -> None:
        super().__init__()
        self._restrictions = _read_restrictions()

    def restore(self) -> list[str]:
        if _read_restrictions() != self._restrictions:
            self.is_unrestorable = True
        return super().restore()


def _read_restrictions() -> tuple[object, ...]:
    """Return this process's priority, number of permitted CPUs, user, group and monkey patches."""
    cpus = portability.usable_cpu_count()
    return os.getpriority(os.PRIO_PROCESS, 0), cpus, os.geteuid(), os.getegid(), describe_green_patches()


def _is_less(limit: int, other: int) -> bool:
    """Return whether ``limit`` is lower than ``other``, treating ``RLIM_INFINITY`` as unlimited."""
    return limit != resource.RLIM_INFINITY and (other == resource.RLIM_INFINITY or limit < other)


# ---- leaks -------------------------------------------------------------------------------------------

LEAKED_THREADS_MAX: Final = 100  # In addition to tq's own threads.
FD_LIMIT_DIVISOR: Final = 2  # Using more than half of the descriptor limit counts as a leak.


def has_too_many_leaks(own_threads: int) -> bool:
    """Return whether handlers have leaked too many threads or file descriptors in this process.

    ``own_threads`` is the number of threads that tq itself uses. The lowest free descriptor serves as a cheap estimate
    of how many are open.
    """
    return (
        threading.active_count() - own_threads > LEAKED_THREADS_MAX or lowest_free_fd() > fd_limit() // FD_LIMIT_DIVISOR
    )


def lowest_free_fd() -> int:
    """Return the lowest free descriptor, which is a cheap lower bound on the number of open ones."""
    try:
        fd = os.dup(0)
    except OSError:  # Either no descriptor is free, or descriptor 0 is closed.
        return fd_limit() if _is_open(0) else 0
    os.close(fd)
    return fd


def fd_limit() -> int:
    """Return the maximum number of file descriptors that this process may open, or a default if it is unknown."""
    limit = os.sysconf("SC_OPEN_MAX")
    return limit if limit > 0 else FD_MAX


def _is_open(fd: int) -> bool:
    try:
        os.fstat(fd)
    except OSError:
        return False
    return True


class LeakMonitor:
    """Counts the worker's threads and descriptors for each heartbeat, and warns each time they pass a new threshold."""

    def __init__(self, own_threads: int) -> None:
        """``own_threads`` is the maximum number of threads that the worker itself uses."""
        self._threads_max = own_threads + LEAKED_THREADS_MAX
        self._descriptors_max = fd_limit() // FD_LIMIT_DIVISOR
        self._log = get_log()

    def measure(self) -> dict[str, int]:
        """Return the numbers of threads and open descriptors, and log a warning if one of them suggests a leak.

        The lowest free descriptor serves as a cheap estimate of how many are open. After a warning, its threshold is
        raised, so that the warning repeats only if the leak grows.
        """
        threads, descriptors = threading.active_count(), lowest_free_fd()
        if threads > self._threads_max:
            self._threads_max = 2 * threads
            self._log.warning("handlers may be leaking threads", threads=threads)
        if descriptors > self._descriptors_max:
            self._descriptors_max = (descriptors + fd_limit()) // 2
            self._log.warning("handlers may be leaking file descriptors", open=descriptors, limit=fd_limit())
        return {"threads": threads, "descriptors": descriptors}
