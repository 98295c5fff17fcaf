"""Applies the phases of a graceful shutdown to the worker's child processes and to the subprocesses of its tasks.

When the drain period is over, the core interrupts the remaining handlers, and returns their tasks after at most
``CLEANUP_MS``. A program must not run alongside its task's next attempt. But a thread that is still running would
mistake the program's exit for a real failure. There are therefore two cases:

- An interrupted handler thread is known to have started the program. The handler may need it in order to clean up, or
  may be unable to start cleaning up because it is waiting for it. It receives SIGTERM partway through the cleanup.
- Any other program may belong to a thread that nothing interrupts, as in a pool. It ends after its worker or child
  process has exited, and the tasks are returned with a delay.
"""

from __future__ import annotations

import math
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import psutil
import trio

from tq import portability
from tq.attempt.logger import get_log
from tq.runtime.thread_interrupt import INJECTION
from tq.system import Clock
from tq.worker.core import CLEANUP_MS, WorkerCore, WorkerState
from tq.worker.executors.processes import ChildProcess, ProcessExecutor
from tq.worker.executors.threads import HandlerThread
from tq.worker.lifecycle.subprocess_guard import SubprocessGuard
from tq.worker.lifecycle.sweeper import POLL_S, is_running, send_signal

TERMINATE_AFTER_S: Final = CLEANUP_MS / 1000 - 0.5


class Shutdown:
    """Follows the state of ``core`` on the worker's event loop. ``wake`` makes the core take its next step."""

    def __init__(
        self,
        core: WorkerCore,
        children: ProcessExecutor,
        guard: SubprocessGuard,
        clock: Clock,
        nursery: trio.Nursery,
        wake: Callable[[], None],
    ) -> None:
        self._core = core
        self._children = children
        self._guard = guard
        self._clock = clock
        self._nursery = nursery
        self._wake = wake
        self._handler_programs = HandlerPrograms()

    def on_state_changed(self) -> None:
        """Act on the core's new state. Call this before sending the core's messages, which may return the tasks."""
        core = self._core
        if core.state in (WorkerState.DRAINING, WorkerState.CLEANING_UP):
            for attempt in core.attempts.running.values():
                self._children.announce_drain(attempt)
        if core.state is WorkerState.CLEANING_UP:
            self._select_subprocesses()
            self._poll_programs()  # The handlers are about to be interrupted, and their threads then exit.
            core.is_ending_subprocesses = True
            self._nursery.start_soon(self._terminate_subprocesses)
        elif core.is_ending_subprocesses:
            send_signal(self._poll_programs(), signal.SIGKILL)

    def _select_subprocesses(self) -> None:
        attempts = self._core.attempts.list_active()
        starts_ms = [attempt.started_ms for attempt in attempts if attempt.handler.executor != "process"]
        age_s_max = (self._clock.monotonic_ms() - min(starts_ms)) / 1000 if starts_ms else None
        self._guard.select(age_s_max, self._children.pids_running(attempts), self._measure_thread_ages())

    def _measure_thread_ages(self) -> dict[int, float]:
        ages_s = {each: -math.inf for each in threading.enumerate() if isinstance(each, HandlerThread)}
        for attempt in self._core.attempts.running.values():
            if isinstance(thread := attempt.executor_handle, HandlerThread):
                ages_s[thread] = (self._clock.monotonic_ms() - attempt.started_ms) / 1000
        return {each.native_id: age_s for each, age_s in ages_s.items() if each.native_id and not each.is_retired}

    def _list_interrupted_threads(self) -> list[InterruptedThread]:
        threads = []
        for attempt in self._core.attempts.running.values() if INJECTION.is_available() else ():
            start_s = portability.process_clock_s() - (self._clock.monotonic_ms() - attempt.started_ms) / 1000
            handle = attempt.executor_handle
            if isinstance(handle, HandlerThread) and handle.native_id:
                threads.append(InterruptedThread(os.getpid(), handle.native_id, start_s))
            elif isinstance(handle, ChildProcess):  # Its main thread has also created the resources.
                threads.append(InterruptedThread(handle.process.pid, handle.process.pid, max(start_s, handle.ready_s)))
        return threads

    def _poll_programs(self) -> set[int]:
        """Return the running programs that may be signalled, and notify the core if there are others."""
        selected = self._guard.find_selected()
        owned = self._handler_programs.find(selected, self._list_interrupted_threads())
        self._core.leaves_subprocesses = any(map(is_running, selected - owned))
        return owned

    async def _terminate_subprocesses(self) -> None:
        with trio.move_on_after(TERMINATE_AFTER_S):
            while self._core.attempts.list_active():
                self._poll_programs()
                await trio.sleep(POLL_S)
        signalled: set[int] = set()
        if pids := self._guard.find_selected():
            get_log().info(
                "ending the subprocesses that may belong to interrupted tasks",
                pids=sorted(pids),
                hint="to keep a program running, start it with `start_new_session=True`.",
            )
        while (running := self._poll_programs()) or self._core.attempts.list_active():
            send_signal(running - signalled, signal.SIGTERM)
            signalled |= running
            await trio.sleep(POLL_S)
        self._core.is_ending_subprocesses = False
        self._wake()


class InterruptedThread(NamedTuple):
    """A thread that has been running an attempt since ``start_s``, on the clock of ``process_clock_s``."""

    pid: int
    native_id: int
    start_s: float


class HandlerPrograms:
    """The programs that interrupted handler threads have started. Only Linux reports a program's thread.

    They are remembered, because the kernel gives them a new parent when their thread or parent exits.
    """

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
