"""Applies the phases of a graceful shutdown to the worker's child processes and to the subprocesses of its tasks.

When the drain period is over, the core interrupts the remaining handlers, and returns their tasks after at most
``CLEANUP_MS``. A program must not run alongside its task's next attempt. There are two cases:

- A program that belongs to an interrupted attempt ends before the tasks are returned (``tq.worker.programs``).
- A program without an owner, such as that of a plain thread, may be doing the work of an interrupted attempt. Its
  thread would mistake its exit for a real failure. It therefore ends after its worker or child process has exited, and
  the tasks are returned with a delay.
"""

from collections.abc import Callable

import trio

from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.core import WorkerCore, WorkerState
from tq.worker.executors.processes import ProcessExecutor
from tq.worker.lifecycle.subprocess_guard import SubprocessGuard
from tq.worker.lifecycle.sweeper import POLL_S, is_running
from tq.worker.programs import marks
from tq.worker.programs.attempt_programs import kill_programs


class Shutdown:
    """Follows the state of ``core`` on the worker's event loop. ``wake`` makes the core take its next step."""

    def __init__(
        self,
        core: WorkerCore,
        children: ProcessExecutor,
        guard: SubprocessGuard,
        nursery: trio.Nursery,
        wake: Callable[[], None],
    ) -> None:
        self._core = core
        self._children = children
        self._guard = guard
        self._nursery = nursery
        self._wake = wake
        self._interrupted: list[RunningAttempt] = []

    def on_state_changed(self) -> None:
        """Act on the core's new state. Call this before sending the core's messages, which may return the tasks."""
        core = self._core
        if core.state in (WorkerState.DRAINING, WorkerState.CLEANING_UP):
            for attempt in core.attempts.running.values():
                self._children.announce_drain(attempt)
        if core.state is WorkerState.CLEANING_UP:
            self._select_subprocesses()
            core.is_ending_subprocesses = True
            self._nursery.start_soon(self._wait_for_programs)
        elif core.is_ending_subprocesses:
            for attempt in self._interrupted if self._poll_programs() else ():
                kill_programs(attempt.context)

    def _select_subprocesses(self) -> None:
        self._interrupted = list(self._core.attempts.running.values())
        active = self._core.attempts.list_active()
        has_own = any(attempt.handler.executor != "process" for attempt in active)
        self._guard.select(self._list_marks(), self._children.pids_running(active), includes_own_group=has_own)
        self._poll_programs()

    def _list_marks(self) -> set[str]:
        return {mark for attempt in self._interrupted for mark in marks.list_marks(attempt.context)}

    def _poll_programs(self) -> bool:
        """Return whether the interrupted attempts have running programs, and notify the core if there are others."""
        if not self._interrupted:
            return False
        selected, owned = self._guard.find_selected(), marks.find_programs(self._list_marks())
        self._core.leaves_subprocesses = any(map(is_running, selected - owned))
        return bool(owned)

    async def _wait_for_programs(self) -> None:
        while self._poll_programs() or self._core.attempts.list_active():
            await trio.sleep(POLL_S)
        self._core.is_ending_subprocesses = False
        self._wake()
