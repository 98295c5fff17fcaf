"""Controls a child process from outside: its process group, and its handle if a ``ForkServer`` has forked it.

Each child process leads a process group, which the processes that its handlers start inherit. Unlike the process tree,
the group still contains a process whose parent has exited. A subprocess with its own session or group is detached.
The group is ended if the child's attempt was interrupted or has crashed.
"""

import os
import signal
import socket
import struct
from contextlib import suppress
from subprocess import TimeoutExpired
from typing import Any, Final

import trio

from tq import portability
from tq.attempt.info import AttemptInfo
from tq.worker.lifecycle.sweeper import is_running, list_members, send_signal
from tq.worker.programs.marks import find_programs_of_others

TERMINATE_TIMEOUT_S: Final = 1.0
POLL_S: Final = 0.05


def lead_new_group() -> None:
    """Make this process the leader of a process group, unless it already is.

    The new group is in the background, so the kernel would stop all of it as soon as one member used the terminal.
    """
    if os.getpgrp() != os.getpid():
        portability.leave_terminal()
        os.setpgid(0, 0)


def signal_group(leader_pid: int, number: int, attempt: AttemptInfo | None = None) -> bool:
    """Send a signal to all processes in a group, and return whether any received it.

    With ``attempt``, the programs of the child's other attempts are spared. So are its own if it was not stopped, as
    when only a step has timed out.
    """
    if attempt is not None:
        with suppress(OSError):  # No descriptor is free to read /proc.
            members = list_members([leader_pid]).keys()
            if spared := members & find_programs_of_others([attempt] if attempt.cancelled else []):
                send_signal(targets := set(filter(is_running, members - spared)), number)
                return bool(targets)
    try:
        os.killpg(leader_pid, number)
    except ProcessLookupError, PermissionError:  # The rest of the group belongs to another user, or is zombies.
        return False
    return True


async def end_group(leader_pid: int, attempt: AttemptInfo | None = None) -> None:
    """Terminate the processes in a group, and kill those that are left after a moment or when this is cancelled.

    The pause lets programs clean up. For example, ``multiprocessing`` has a process that removes shared memory.
    """
    has_members = signal_group(leader_pid, signal.SIGTERM, attempt)
    try:
        with trio.move_on_after(TERMINATE_TIMEOUT_S):
            while has_members:
                await trio.sleep(POLL_S)
                has_members = signal_group(leader_pid, 0, attempt)
    finally:
        if has_members:
            signal_group(leader_pid, signal.SIGKILL, attempt)


# ---- forked children ---------------------------------------------------------------------------------

EXIT_CODE: Final = struct.Struct("i")


class ForkedProcess:
    """A process that a fork server started, whose exit code therefore arrives over a socket."""

    def __init__(self, pid: int, exit_socket: socket.socket) -> None:
        """The process's real parent writes its exit code to ``exit_socket``, packed as ``EXIT_CODE``."""
        self.pid = pid
        self.returncode: Any = None  # An int once the process has exited, as in Popen.
        self._exit_socket = exit_socket

    def poll(self) -> int | None:
        """Return the exit code without waiting, or None if the process is still running."""
        return self._read_exit_code(0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._read_exit_code(timeout)
        if code is None:
            raise TimeoutExpired(f"process {self.pid}", timeout or 0)
        return code

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def _read_exit_code(self, timeout: float | None) -> int | None:
        """Return the exit code, or None if the process is still running after ``timeout`` seconds."""
        if self.returncode is None:
            self._exit_socket.settimeout(timeout)
            try:
                data = self._exit_socket.recv(EXIT_CODE.size)
            except BlockingIOError, TimeoutError:
                return None
            # The fork server sends the exit code. If the socket closed without one, the fork server has died, and this
            # process was killed with it.
            self.returncode = EXIT_CODE.unpack(data)[0] if data else -signal.SIGKILL
            self._exit_socket.close()
        code: int | None = self.returncode
        return code
