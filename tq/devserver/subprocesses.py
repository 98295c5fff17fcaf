"""Runs a ``tq`` command as a subprocess of ``tq dev``, in its own session, and prefixes its output with its name."""

import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Final

import trio

from tq import portability
from tq.devserver.parent_watch import bootstrap_code

EXIT_FAILED: Final = 1
STOP_TIMEOUT_S: Final = 15.0  # A slower process is killed. A broker takes at most 10 s.
OUTPUT_TIMEOUT_S: Final = 1.0  # The process's own children may keep its output open.
LINE_BYTES_MAX: Final = 64 << 10

PrintLine = Callable[[str, str], None]
"""Prints a line with its source: ``dev``, ``tasks``, ``worker``, ``broker`` or a node's name."""


class Subprocess:
    """One restartable process. ``on_unexpected_exit`` receives it and a description of how it exited."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        environ: Mapping[str, str],
        on_unexpected_exit: Callable[[Subprocess, str], None],
        print_line: PrintLine,
    ) -> None:
        self.name = name
        self._command = list(command)
        self._environ = dict(environ)
        self._on_unexpected_exit = on_unexpected_exit
        self._print_line = print_line
        self._process: trio.Process | None = None
        self._is_stopping = False  # Whether the process was asked to stop, so that its exit is expected.
        self._output_closed = trio.Event()  # Set once all of the process's output has been printed.

    @property
    def exit_code(self) -> int:
        """The exit code for ``tq dev``: the process's own if it is one of tq's error codes (1 to 4), or else 1."""
        code = None if self._process is None else self._process.returncode
        return code if code is not None and 0 < code < 5 else EXIT_FAILED

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the process, or restart it after it has exited."""
        self._is_stopping = False
        self._output_closed = trio.Event()
        read_fd, write_fd = os.pipe()  # The child exits when this pipe closes, so it cannot outlive this process.
        try:
            self._process = await trio.lowlevel.open_process(
                [sys.executable, "-P", "-c", bootstrap_code(read_fd), *self._command],
                env=self._environ,
                stdin=DEVNULL,
                stdout=PIPE,
                stderr=STDOUT,
                start_new_session=True,
                pass_fds=[read_fd],
            )
        finally:
            os.close(read_fd)
        nursery.start_soon(self._forward_output, self._process)
        nursery.start_soon(self._watch_exit, self._process, write_fd)

    @property
    def is_alive(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def wait(self) -> None:
        if self._process is not None:
            await self._process.wait()

    def send_signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    async def stop(self) -> None:
        """Send SIGTERM, then SIGKILL if necessary, and wait until the output has been forwarded."""
        process = self._process
        if process is None:
            return
        self._is_stopping = True
        process.terminate()
        process.send_signal(signal.SIGCONT)  # A frozen process cannot handle SIGTERM.
        with trio.move_on_after(STOP_TIMEOUT_S) as scope:
            await process.wait()
        if scope.cancelled_caught:
            self._print_line("dev", f"{self.name} did not exit within {STOP_TIMEOUT_S:g} s, sending SIGKILL")
        # Kill the session even after a clean exit, so that no child of the process is left behind.
        self.kill()
        await process.wait()
        with trio.move_on_after(OUTPUT_TIMEOUT_S):
            await self._output_closed.wait()

    def kill(self) -> None:
        """Kill the process and its session, which includes the process groups of a worker's children."""
        self._is_stopping = True
        if self._process is not None:
            portability.kill_session(self._process.pid)

    async def _watch_exit(self, process: trio.Process, pipe_fd: int) -> None:
        """Wait for the child process to exit, and report the exit unless it was requested.

        ``pipe_fd`` is the write end of a pipe that the child watches to detect its parent's death. Closing the pipe
        would stop the child, so it stays open until the child has exited.
        """
        try:
            code = await process.wait()
        finally:
            os.close(pipe_fd)
        if not self._is_stopping:
            self._on_unexpected_exit(self, f"was killed by signal {-code}" if code < 0 else f"exited with code {code}")

    async def _forward_output(self, process: trio.Process) -> None:
        assert process.stdout is not None
        partial_line = b""
        async with process.stdout:
            async for data in process.stdout:
                *lines, partial_line = (partial_line + data).split(b"\n")
                if len(partial_line) > LINE_BYTES_MAX:
                    lines, partial_line = [*lines, partial_line], b""
                for line in lines:
                    self._print_line(self.name, line.decode("utf-8", "replace"))
        if partial_line:
            self._print_line(self.name, partial_line.decode("utf-8", "replace"))
        self._output_closed.set()
