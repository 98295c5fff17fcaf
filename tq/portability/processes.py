"""Forks, process groups and process resources."""

import mmap
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final
lazy import ctypes

lazy import psutil

from tq.portability.platforms import IS_LINUX, IS_MACOS, IS_WINDOWS, require_unix

if sys.platform != "win32":
    import fcntl
    import termios


HANGUP_SIGNALS: Final[tuple[signal.Signals, ...]] = () if IS_WINDOWS else (vars(signal)["SIGHUP"],)
"""The signal that a process receives when its terminal closes. Windows has none."""
PR_SET_PDEATHSIG: Final = 1
SIGACTION_WORDS: Final = 64  # More than any `struct sigaction`, whose first field is the handler.
STAT_START_TIME: Final = 19  # The index among the fields that follow the name in /proc/PID/stat.


def call_in_forked_child(function: Callable[[], object]) -> None:
    """Call ``function`` in the child after every fork. This does nothing on Windows, which cannot fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


def call_before_fork(function: Callable[[], None]) -> None:
    """Call ``function`` in the parent before every fork. Windows has no forks."""
    if sys.platform != "win32":
        os.register_at_fork(before=function)


def has_default_action(number: int) -> bool:
    """Return whether nothing handles a signal. Unlike ``signal.getsignal``, this sees native libraries' handlers."""
    if sys.platform == "win32":
        return signal.getsignal(number) is signal.SIG_DFL
    else:
        action = (ctypes.c_void_p * SIGACTION_WORDS)()
        return ctypes.CDLL(None).sigaction(number, None, action) == 0 and action[0] is None


def kill_when_parent_dies() -> None:
    """Ask the kernel to kill this process when its parent dies. Only Linux can."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def raise_oom_score(pid: int) -> None:
    """Make Linux's OOM killer choose this process first. It has no effect elsewhere, or if the process has exited."""
    with suppress(OSError), open(f"/proc/{pid}/oom_score_adj", "wb", buffering=0) as file:
        file.write(b"1000")


def leave_terminal() -> None:
    """Detach this process and its future subprocesses from their controlling terminal, if they have one.

    Descriptors that refer to the terminal stay usable. Only Linux can do this without starting a new session.
    """
    if sys.platform == "linux":
        with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:  # It fails if there is no terminal.
            fcntl.ioctl(terminal, termios.TIOCNOTTY)


def kill_process_group(leader_pid: int) -> None:
    """Kill all processes in a process group, if any are left. This needs Unix."""
    if sys.platform != "win32":
        try:
            os.killpg(leader_pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        except PermissionError:
            if not IS_MACOS:  # macOS reports this error for a group in which only zombies are left.
                raise
    else:
        require_unix("killing a process group")


def kill_session(leader_pid: int) -> None:
    """Kill all processes in a session, including those in other process groups. This needs Unix."""
    kill_process_group(leader_pid)
    if sys.platform != "win32":
        for pid in _list_pids():
            with suppress(ProcessLookupError, PermissionError):  # The process has exited, or is another user's.
                if pid and os.getsid(pid) == leader_pid:
                    os.killpg(os.getpgid(pid), signal.SIGKILL)


def _list_pids() -> list[int]:
    if IS_LINUX:
        return [int(name) for name in os.listdir("/proc") if name.isdecimal()]

    return psutil.pids()


def has_child_exited(pid: int) -> bool:
    """Return whether a child process has exited, without collecting its exit status."""
    if sys.platform == "win32":
        raise AssertionError("Windows runs no workers")
    else:  # noqa: RET506  # mypy skips this branch on Windows, but would report it as unreachable without `else`.
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def process_clock_s() -> float:
    """Return the current time on the clock of ``process_start_s``."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    else:
        return time.time()  # noqa: TID251 - only the system's clock is comparable with its process table


def process_start_s(pid: int) -> float:
    """Return when a process started, rounded up to a clock tick. Raises OSError or ``psutil.Error`` if it is gone."""
    if sys.platform == "linux":  # psutil adds the boot time, which Linux rounds down to a second.
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
        return (int(fields[STAT_START_TIME]) + 1) / os.sysconf("SC_CLK_TCK")
    else:
        return psutil.Process(pid).create_time()


def usable_cpu_count() -> int:
    """Return the number of CPUs that this process may run on, which ``PYTHON_CPU_COUNT`` does not change."""
    if sys.platform == "linux":
        return len(os.sched_getaffinity(0))
    else:
        return os.cpu_count() or 1


def has_realtime_priority() -> bool:
    """Return whether this process runs under a real-time scheduling policy of Linux."""
    if sys.platform == "linux":
        return os.sched_getscheduler(0) in (os.SCHED_RR, os.SCHED_FIFO)
    else:
        return False


def read_proc_fields(path: str) -> dict[str, str]:
    """Return the ``name: value`` lines of a file under Linux's /proc, or no fields on other systems. Raises OSError."""
    if not IS_LINUX:
        return {}
    with open(f"/proc/{path}", encoding="utf-8", errors="replace") as file:
        return {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in file)}


def has_address_space(size: int) -> bool:
    """Return whether this process can map another ``size`` bytes. The test uses no memory, and needs Unix."""
    if sys.platform != "win32":
        with suppress(OSError, OverflowError), mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=0):
            return True
    return False
