"""The detection of threads and descriptors that leak in the worker's main process."""

from __future__ import annotations

import os
import threading

import structlog

from tq.worker.process_state.leak_check import LEAKED_THREADS_MAX, LeakMonitor, lowest_free_fd


def test_leaked_threads_are_logged_once_per_doubling() -> None:
    monitor = LeakMonitor(threading.active_count())
    over = threading.Event()
    with structlog.testing.capture_logs() as logs:
        before = monitor.measure()["threads"]
        assert logs == []
        for _ in range(LEAKED_THREADS_MAX + 1):
            threading.Thread(target=over.wait, daemon=True).start()
        assert monitor.measure()["threads"] == before + LEAKED_THREADS_MAX + 1
        monitor.measure()
    over.set()
    assert [entry["threads"] for entry in logs] == [before + LEAKED_THREADS_MAX + 1]


def test_lowest_free_fd_counts_open_descriptors() -> None:
    first = lowest_free_fd()
    taken = [os.dup(0) for _ in range(5)]
    assert lowest_free_fd() >= first + 5
    for number in taken:
        os.close(number)
    assert lowest_free_fd() == first
