"""The detection of threads and descriptors that leak in the worker's main process.

The test process's own counts are not reliable, because earlier tests' threads and files can end at any moment.
"""

import subprocess
import sys
import threading

import pytest
import structlog

from tq.worker.process_state.restore import LEAKED_THREADS_MAX, LeakMonitor

PRINT_LOWEST_FREE_FDS = """
import os
from tq.worker.process_state.restore import lowest_free_fd

print(lowest_free_fd())
taken = [os.dup(0) for _ in range(5)]
print(lowest_free_fd())
for number in taken:
    os.close(number)
print(lowest_free_fd())
"""


def test_leaked_threads_are_logged_once_per_doubling(monkeypatch: pytest.MonkeyPatch) -> None:
    monitor = LeakMonitor(own_threads=3)
    too_many = 3 + LEAKED_THREADS_MAX + 1
    with structlog.testing.capture_logs() as logs:
        for count in (too_many - 1, too_many, too_many, 2 * too_many, 2 * too_many + 1):
            monkeypatch.setattr(threading, "active_count", lambda count=count: count)
            assert monitor.measure()["threads"] == count
    assert [entry["threads"] for entry in logs] == [too_many, 2 * too_many + 1]


def test_lowest_free_fd_counts_open_descriptors() -> None:
    output = subprocess.check_output([sys.executable, "-c", PRINT_LOWEST_FREE_FDS], stdin=subprocess.DEVNULL, text=True)
    before, while_open, after = map(int, output.split())
    assert (while_open, after) == (before + 5, before)
