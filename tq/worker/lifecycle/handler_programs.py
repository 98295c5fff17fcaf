"""Finds the programs that interrupted handler threads have started. Only Linux reports a program's thread."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

import psutil

from tq import portability


class InterruptedThread(NamedTuple):
    """A thread that has been running an attempt since ``start_s``, on the clock of ``process_clock_s``."""

    pid: int
    native_id: int
    start_s: float


class HandlerPrograms:
    """Keeps track of such programs, because the kernel gives them a new parent when their thread or parent exits."""

    def __init__(self) -> None:
        self._pids: set[int] = set()

    def find(self, running: set[int], threads: list[InterruptedThread]) -> set[int]:
        """Return the ``running`` processes that descend from these threads, or from those of an earlier call."""
        since_s = {
            pid: thread.start_s
            for thread in threads
            for pid in portability.list_thread_children(thread.pid, thread.native_id)
        }
        found, parents = self._pids & running, {}
        for pid in running - found:
            with suppress(OSError, psutil.Error):  # The process has exited.
                parents[pid] = psutil.Process(pid).ppid()
                if pid in since_s and portability.process_start_s(pid) >= since_s[pid]:
                    found.add(pid)
        while children := {pid for pid, parent in parents.items() if parent in found} - found:
            found |= children
        self._pids = found
        return found
