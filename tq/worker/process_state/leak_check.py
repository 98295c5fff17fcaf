"""Detects threads and file descriptors that handlers have leaked.

A child process with too many is replaced. The worker's own counts are sent with each heartbeat, and logged when they
grow too large.
"""

from __future__ import annotations

import os
import threading
from typing import Final

from tq.attempt.logger import get_log
from tq.worker.process_state.restore import FD_MAX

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
            self._log.warning(
                "handlers may be leaking file descriptors",
                open=descriptors,
                limit=fd_limit(),
            )
        return {"threads": threads, "descriptors": descriptors}
