"""A process that another one has forked (``ForkServer`` in ``processes.py``), as ``subprocess.Popen`` shows its own."""

from __future__ import annotations

import os
import signal
import socket
import struct
from subprocess import TimeoutExpired
from typing import Any, Final

EXIT_CODE: Final = struct.Struct("i")


class ForkedProcess:
    def __init__(self, pid: int, end: socket.socket) -> None:
        """end: on which its parent tells how it ended, as CODE."""
        self.pid = pid
        self.returncode: Any = None  # or a number, as there
        self._exit_socket = end

    def poll(self) -> int | None:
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
        if self.returncode is None:
            self._exit_socket.settimeout(timeout)
            try:
                said = self._exit_socket.recv(EXIT_CODE.size)
            except (BlockingIOError, TimeoutError):
                return None
            self.returncode = EXIT_CODE.unpack(said)[0] if said else -signal.SIGKILL  # it died with its parent
            self._exit_socket.close()
        code: int | None = self.returncode
        return code
