"""A process of ``tq dev``: the program ``tq`` as a user would start it, in a session of its own.

What it writes is passed on line by line, under its name.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Final

import trio

from tq.devserver.parent_watch import bootstrap_code

EXIT_FAILED: Final = 1
STOP_TIMEOUT_S: Final = 15.0  # a child that takes longer is killed; a broker takes 10 at most
OUTPUT_TIMEOUT_S: Final = 1.0  # whoever a child started may hold its output open
LINE_BYTES_MAX: Final = 64 << 10

PrintLine = Callable[[str, str], None]
"""Print a line of who wrote it: ``dev``, ``tasks``, ``worker``, ``broker`` or the name of a node."""


class Subprocess:
    """One process. on_end: called when it ends without being asked, with how it did."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        environ: Mapping[str, str],
        on_end: Callable[[Subprocess, str], None],
        say: PrintLine,
    ) -> None:
        self.name = name
        self._command = list(command)
        self._environ = dict(environ)
        self._on_unexpected_exit = on_end
        self._print_line = say
        self._process: trio.Process | None = None
        self._is_stopping = False
        self._output_closed = trio.Event()

    @property
    def exit_code(self) -> int:
        """As this command's own: that of a process that was killed is none of ours."""
        code = None if self._process is None else self._process.returncode
        return code if code is not None and 0 < code < 5 else EXIT_FAILED

    async def start(self, nursery: trio.Nursery) -> None:
        """For the first time, or again after its end."""
        self._is_stopping = False
        self._output_closed = trio.Event()
        theirs, ours = os.pipe()
        try:
            self._process = await trio.lowlevel.open_process(
                [sys.executable, "-P", "-c", bootstrap_code(theirs), *self._command],
                env=self._environ,
                stdin=DEVNULL,
                stdout=PIPE,
                stderr=STDOUT,
                start_new_session=True,
                pass_fds=[theirs],
            )
        finally:
            os.close(theirs)
        nursery.start_soon(self._forward_output, self._process)
        nursery.start_soon(self._watch_exit, self._process, ours)

    @property
    def is_alive(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def wait(self) -> None:
        if self._process is not None:
            await self._process.wait()

    async def stop(self) -> None:
        """SIGTERM, and SIGKILL if that is not enough; until all that it wrote is passed on."""
        process = self._process
        if process is None:
            return
        self._is_stopping = True
        process.terminate()
        with trio.move_on_after(STOP_TIMEOUT_S) as patience:
            await process.wait()
        if patience.cancelled_caught:
            self._print_line("dev", f"{self.name} did not exit within {STOP_TIMEOUT_S:g} s, sending SIGKILL")
        self.kill()
        await process.wait()
        with trio.move_on_after(OUTPUT_TIMEOUT_S):
            await self._output_closed.wait()

    def kill(self) -> None:
        """With all that it started."""
        self._is_stopping = True
        if self._process is not None:
            try:
                os.killpg(self._process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass  # nobody of them is left

    async def _watch_exit(self, process: trio.Process, pipe: int) -> None:
        """pipe: by its end the process learns of ours."""
        try:
            code = await process.wait()
        finally:
            os.close(pipe)
        if not self._is_stopping:
            self._on_unexpected_exit(self, f"was killed by signal {-code}" if code < 0 else f"exited with code {code}")

    async def _forward_output(self, process: trio.Process) -> None:
        assert process.stdout is not None
        rest = b""
        async with process.stdout:
            async for data in process.stdout:
                *lines, rest = (rest + data).split(b"\n")
                if len(rest) > LINE_BYTES_MAX:
                    lines, rest = [*lines, rest], b""
                for line in lines:
                    self._print_line(self.name, line.decode("utf-8", "replace"))
        if rest:
            self._print_line(self.name, rest.decode("utf-8", "replace"))
        self._output_closed.set()
