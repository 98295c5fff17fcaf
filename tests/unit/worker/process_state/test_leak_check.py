"""What handlers leave in the worker itself."""

from __future__ import annotations

import os
import threading

import structlog

from tq.worker.process_state.leak_check import LEAKED_THREADS_MAX, LeakMonitor, lowest_free_fd


def test_threads_that_pile_up_are_said_once_for_each_doubling() -> None:
    leftovers = LeakMonitor(threading.active_count())
    over = threading.Event()
    with structlog.testing.capture_logs() as logs:
        before = leftovers.measure()["threads"]
        assert logs == []
        for _ in range(LEAKED_THREADS_MAX + 1):
            threading.Thread(target=over.wait, daemon=True).start()
        assert leftovers.measure()["threads"] == before + LEAKED_THREADS_MAX + 1
        leftovers.measure()
    over.set()
    assert [entry["threads"] for entry in logs] == [before + LEAKED_THREADS_MAX + 1]


def test_open_descriptors_are_counted_from_below() -> None:
    first = lowest_free_fd()
    taken = [os.dup(0) for _ in range(5)]
    assert lowest_free_fd() >= first + 5
    for number in taken:
        os.close(number)
    assert lowest_free_fd() == first
