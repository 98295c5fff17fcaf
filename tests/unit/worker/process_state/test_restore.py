"""The state that the handlers of the worker's main process share."""

import io
import subprocess
import sys
import threading

import pytest
import structlog

from tq.worker.process_state.restore import LEAKED_THREADS_MAX, LeakMonitor, WorkerProcessState


def test_closed_standard_stream_is_reopened(monkeypatch: pytest.MonkeyPatch) -> None:
    state = WorkerProcessState()
    assert state.restore() == []
    closed = io.StringIO()
    closed.close()
    monkeypatch.setattr(sys, "stdout", closed)
    monkeypatch.setattr(sys, "stdin", closed)
    assert state.restore() == ["sys.stdin", "sys.stdout"]
    print(end="", flush=True)
    assert sys.stdin.readable()
    redirected = io.StringIO()
    monkeypatch.setattr(sys, "stdout", redirected)
    assert state.restore() == []
    assert sys.stdout is redirected, "who redirects it may be at work"


# ---- Child state ----
# The state that a child process restores between tasks. Each check runs in its own process.

RESTORED = """
import contextvars, decimal, gc, logging, os, signal, sys, tempfile, time
from tq.worker.process_state.restore import ChildProcessState

def read():
    return {
        "precision": decimal.getcontext().prec, "gc": (gc.isenabled(), gc.get_threshold()), "zone": time.tzname,
        "logging": logging.getLogger("a").isEnabledFor(logging.ERROR), "argv": list(sys.argv), "tmp": tempfile.tempdir,
        "mask": signal.pthread_sigmask(signal.SIG_BLOCK, ()), "handler": signal.getsignal(signal.SIGQUIT),
        "timer": signal.getitimer(signal.ITIMER_PROF), "digits": sys.get_int_max_str_digits(), "hook": sys.getprofile(),
    }

def task():
    decimal.getcontext().prec = 3
    gc.disable(), gc.set_threshold(1), logging.disable(), sys.argv.append("--force"), tempfile.gettempdir()
    os.environ["TZ"] = "XYZ-9"
    time.tzset(), sys.set_int_max_str_digits(0), sys.setprofile(lambda *event: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM]), signal.signal(signal.SIGQUIT, print)
    signal.setitimer(signal.ITIMER_PROF, 100)
    assert not [name for name, value in read().items() if value == before[name]]

before, state = read(), ChildProcessState()
for _ in range(2):
    contextvars.copy_context().run(task)
    state.limits.restore(), state.restore()
    assert read() == before, read()
    assert not state.limits.is_unrestorable
os.nice(1)
state.limits.restore()
assert state.limits.is_unrestorable or os.nice(0) == 19
"""


def test_settings_are_restored_and_a_lower_priority_replaces_the_child():
    result = subprocess.run([sys.executable, "-c", RESTORED], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")


# ---- Leak check ----
# The detection of threads and descriptors that leak in the worker's main process.
#
# The test process's own counts are not reliable, because earlier tests' threads and files can end at any moment.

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
