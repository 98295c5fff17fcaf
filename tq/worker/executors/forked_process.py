"""A ``subprocess.Popen``-like handle for a child process that a ``ForkServer`` has forked."""

from __future__ import annotations

import os
import signal
import socket
import struct
from subprocess import TimeoutExpired
from typing import Any, Final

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
