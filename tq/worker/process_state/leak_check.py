"""Threads and descriptors that handlers leave behind. A child process that has too many of them is replaced; of the
worker's own they are said: in the log when they begin to pile up, and in each heartbeat."""

from __future__ import annotations

import os
import threading
from typing import Final

from tq.worker.log import get_log
from tq.worker.process_state.restore import FD_MAX

LEAKED_THREADS_MAX: Final = 100  # besides those that are there anyway
FD_LIMIT_DIVISOR: Final = 2  # half of the descriptors that a process may have


def has_too_many_leaks(threads: int) -> bool:
    """Here and now. threads: that are no handler's."""
    return threading.active_count() - threads > LEAKED_THREADS_MAX or lowest_free_fd() > fd_limit() // FD_LIMIT_DIVISOR


def lowest_free_fd() -> int:
    """The lowest number that a new descriptor gets: so many are open at least."""
    try:
        number = os.dup(0)
    except OSError:  # none is free, or 0 is
        return fd_limit() if _is_open(0) else 0
    os.close(number)
    return number


def fd_limit() -> int:
    most = os.sysconf("SC_OPEN_MAX")
    return most if most > 0 else FD_MAX


def _is_open(number: int) -> bool:
    try:
        os.fstat(number)
    except OSError:
        return False
    return True


class LeakMonitor:
    """``look`` is called with each heartbeat. Each doubling is said once."""

    def __init__(self, threads: int) -> None:
        """threads: that the worker has itself, at most."""
        self._threads_max = threads + LEAKED_THREADS_MAX
        self._descriptors_max = fd_limit() // FD_LIMIT_DIVISOR
        self._log = get_log()

    def measure(self) -> dict[str, int]:
        threads, descriptors = threading.active_count(), lowest_free_fd()
        if threads > self._threads_max:
            self._threads_max = 2 * threads
            self._log.warning("handlers may be leaking threads", threads=threads)
        if descriptors > self._descriptors_max:
            self._descriptors_max = (descriptors + fd_limit()) // 2
            self._log.warning(
                "handlers may be leaking file descriptors",
                open=descriptors,
                limit=fd_limit(),
            )
        return {"threads": threads, "descriptors": descriptors}
