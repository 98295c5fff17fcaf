"""Supervises a ``tq`` command for ``tq dev`` and ``make cluster``, and prefixes its output with its name."""

import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import trio

from tq import portability
from tq.devserver.parent_watch import bootstrap_code
from tq.devserver.processes import Process, ProcessFailed, spawn

STOP_TIMEOUT_S: Final = 15.0  # A slower process is killed. A broker takes at most 10 s.
OUTPUT_TIMEOUT_S: Final = 1.0  # The process's own children may keep its output open.
LINE_BYTES_MAX: Final = 64 << 10

PrintLine = Callable[[str, str], None]
"""Prints a line with its source: ``dev``, ``tasks``, ``worker``, ``broker`` or a node's name."""


class SupervisedProcess(Process):
    """A process that trio watches. It cannot outlive this one, and its output goes to ``print_line`` instead of a log.

    ``on_unexpected_exit`` receives the process and a description of how it exited.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        environ: Mapping[str, str],
        on_unexpected_exit: Callable[[SupervisedProcess, str], None],
        print_line: PrintLine,
    ) -> None:
        super().__init__(name, command, Path())
        self.environ = dict(environ)
        self._on_unexpected_exit = on_unexpected_exit
        self._print_line = print_line
        self._is_stopping = False  # Whether the process was asked to stop, so that its exit is expected.

    def start_in(self, nursery: trio.Nursery) -> None:
        """Start the process, or restart it after it has exited."""
        self.start()
        self._is_stopping, self.exited, self._output_closed = False, trio.Event(), trio.Event()
        nursery.start_soon(self._forward_output, self._output_fd, self._output_closed)
        nursery.start_soon(self._watch_exit, self._parent_fd, self.exited)

    def _spawn(self) -> subprocess.Popen[bytes]:
        (watched_fd, self._parent_fd), (self._output_fd, write_fd) = os.pipe(), os.pipe()
        with open(watched_fd, "rb"), open(write_fd, "wb") as output:
            argv = [sys.executable, "-P", "-c", bootstrap_code(watched_fd), *self.argv]
            return spawn(argv, self._folder, self.environ, output, [watched_fd])

    async def shut_down(self) -> None:
        """Send SIGTERM, then SIGKILL if necessary, and wait until the output has been forwarded."""
        self._is_stopping = True
        try:
            await trio.to_thread.run_sync(self.stop, STOP_TIMEOUT_S, abandon_on_cancel=True)
        except ProcessFailed:
            self._print_line("dev", f"{self.name} did not exit within {STOP_TIMEOUT_S:g} s, sending SIGKILL")
        self.kill_session()  # Even after a clean exit, so that no child of the process is left behind.
        await self.exited.wait()
        with trio.move_on_after(OUTPUT_TIMEOUT_S):
            await self._output_closed.wait()

    def kill_session(self) -> None:
        """Kill the process and its session, which includes the process groups of a worker's children."""
        self._is_stopping = True
        if self.starts:
            portability.kill_session(self.pid)

    async def _watch_exit(self, parent_fd: int, exited: trio.Event) -> None:
        """Wait for the process to exit, and report the exit unless it was requested."""
        with open(parent_fd, "wb"):  # Closing this pipe stops the process (`parent_watch.py`).
            code = await trio.to_thread.run_sync(self.wait, None, abandon_on_cancel=True)
        exited.set()
        if not self._is_stopping:
            self._on_unexpected_exit(self, f"was killed by signal {-code}" if code < 0 else f"exited with code {code}")

    async def _forward_output(self, output_fd: int, closed: trio.Event) -> None:
        partial_line = b""
        async with trio.lowlevel.FdStream(output_fd) as output:
            async for data in output:
                *lines, partial_line = (partial_line + data).split(b"\n")
                if len(partial_line) > LINE_BYTES_MAX:
                    lines, partial_line = [*lines, partial_line], b""
                for line in lines:
                    self._print_line(self.name, line.decode("utf-8", "replace"))
        if partial_line:
            self._print_line(self.name, partial_line.decode("utf-8", "replace"))
        closed.set()
