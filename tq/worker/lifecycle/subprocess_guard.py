"""Keeps the sweeper process (``sweeper.py``) informed about a worker's subprocesses."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import suppress
from typing import Final

import psutil

from tq.worker.lifecycle import sweeper
from tq.worker.lifecycle.inheritance import Descriptor
from tq.worker.logger import get_log
from tq.worker.process_state import forks

PIPE_VARIABLE: Final = "TQ_WORKER_SWEEPER"


class SubprocessGuard:
    """Covers the subprocesses that are created after ``start``. Until then, the other methods do nothing."""

    def __init__(self) -> None:
        self.pipe = Descriptor.inherit(PIPE_VARIABLE)
        self._scope: sweeper.Scope | None = None

    def start(self) -> None:
        pid, group = os.getpid(), os.getpgrp()
        try:
            self._scope = sweeper.Scope(pid, group, [pid, *sweeper.list_members([group])], [])
            self.pipe = self.pipe or _start_sweeper()
        except (OSError, subprocess.CalledProcessError) as error:
            get_log().warning("cannot start the sweeper, so subprocesses can outlive this worker", error=str(error))
            return
        os.environ[sweeper.MARK_VARIABLE] = str(pid)
        forks.close_on_fork(self.pipe)
        self._send_scope()

    def add_group(self, leader_pid: int) -> None:
        if self._scope is not None:
            self._scope.child_groups.append(leader_pid)
            self._send_scope()

    def remove_group(self, leader_pid: int) -> None:
        """Forget a child's group, whose ID the system can now give to an unrelated process."""
        if self._scope is not None and leader_pid in self._scope.child_groups:
            self._scope.child_groups.remove(leader_pid)
            self._send_scope()

    def sweep(self) -> None:
        """End the subprocesses now, because the sweeper does not notice a restart."""
        if self._scope is not None:
            sweeper.sweep(self._scope)
            self._scope.child_groups.clear()
            self._send_scope()

    def dismiss(self) -> None:
        """Let the subprocesses outlive the worker, because it has shut down normally."""
        self._scope = None
        self._send_scope()

    def _send_scope(self) -> None:
        if self.pipe is not None and self.pipe.is_open:
            with suppress(BrokenPipeError):  # The sweeper was killed.
                os.write(self.pipe.number, f"{json.dumps(self._scope)}\n".encode())


def _start_sweeper() -> Descriptor:
    """Start the sweeper in its own process group, so that it survives a signal to the worker's. Return its pipe."""
    reader, writer = os.pipe()
    command = [sys.executable, "-I", "-S", sweeper.__file__, os.path.dirname(os.path.dirname(psutil.__file__))]
    null = subprocess.DEVNULL
    try:
        subprocess.run(command, stdin=reader, stdout=null, stderr=null, cwd="/", process_group=0, check=True)
    except BaseException:
        os.close(writer)
        raise
    finally:
        os.close(reader)
    return Descriptor(PIPE_VARIABLE, writer)
