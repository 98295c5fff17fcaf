"""The processes of one ``tq worker`` command, which coordinate through a small table in shared memory.

Usually there is only the *original* process, whose ID the supervisor knows. While a long task keeps it from restarting,
it starts a *replacement*. A replacement never restarts: it exits, and the original starts another. Once the original
has restarted, it takes over again, and the replacements exit when their tasks have finished.

Each process publishes its status and its busy slots, so that all of them together stay within ``--concurrency``. Unlike
a conversation over pipes, the table stays valid while the original restarts.
"""

import enum
import mmap
import os
import signal
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, Self

from tq import portability
from tq.attempt import forks
from tq.attempt.logger import get_log
from tq.worker.lifecycle.interpreter import Descriptor, original_command, original_environ
from tq.worker.lifecycle.reload import HAS_REGISTERED_VARIABLE
from tq.worker.process_state.restore import ProcessState

TABLE_VARIABLE: Final = "TQ_WORKER_ROSTER"
ROW_VARIABLE: Final = "TQ_WORKER_ROSTER_ROW"
LISTENER_VARIABLE: Final = "TQ_WORKER_METRICS_SOCKET"
ORIGINAL: Final = 0
ROWS: Final = 64
COLUMN_BYTES: Final = ROWS * struct.calcsize("i")
RETURNS_OFFSET: Final = 3 * COLUMN_BYTES
RETURNS_BYTES: Final = 1 << 14  # The IDs of the tasks that were most recently returned, newest first.
POLL_S: Final = 0.05


class Status(enum.IntEnum):
    ABSENT = 0
    STARTING = 1
    SERVING = 2
    PAUSED = 3  # It claims nothing, and expects to restart soon.
    RETIRED = 4  # It claims nothing, and another process should use the free slots.
    STOPPING = 5  # The whole worker is shutting down.


class Roster:
    """This process's view of the table. Without a ``file``, the table is private and no replacement can start.

    Attributes:
        is_inherited: Whether this program is the result of a restart, or is a replacement.
        listener: The metrics socket, which all processes share.
    """

    def __init__(self, file: Descriptor | None = None, row: int = ORIGINAL) -> None:
        self._file = file
        self._row = row
        self._initial_state = ProcessState()
        self._memory = mmap.mmap(-1 if file is None else file.number, RETURNS_OFFSET + RETURNS_BYTES)
        self._pids, self._statuses, self._busy_slots = (
            memoryview(self._memory)[start : start + COLUMN_BYTES].cast("i")
            for start in range(0, RETURNS_OFFSET, COLUMN_BYTES)
        )
        self.is_inherited = self._pids[ORIGINAL] != 0
        self.listener: Descriptor | None = None
        self._pids[row] = os.getpid()
        self.publish(Status.STARTING)

    @classmethod
    def open(cls) -> Self:
        """Join the table of the previous program, or create one."""
        file, listener = Descriptor.inherit(TABLE_VARIABLE), Descriptor.inherit(LISTENER_VARIABLE)
        row = int(os.environ.pop(ROW_VARIABLE, ORIGINAL))
        roster = cls(_create_file()) if file is None else cls(file, row)
        roster.listener = listener
        if roster.is_replacement:
            portability.leave_terminal()
        return roster

    def share_listener(self, listener: socket.socket) -> None:
        self.listener = self.listener or Descriptor(LISTENER_VARIABLE, os.dup(listener.fileno()))
        portability.call_in_forked_child(self.listener.close)

    def descriptors_for_restart(self) -> list[Descriptor | None]:
        return [self._file] if self.is_alone else [self._file, self.listener]

    def publish(self, status: Status, busy_slots: int = 0) -> None:
        self._busy_slots[self._row] = busy_slots
        self._statuses[self._row] = status

    @property
    def is_replacement(self) -> bool:
        return self._row != ORIGINAL

    @property
    def is_orphaned(self) -> bool:
        return self.is_replacement and os.getppid() != self._pids[ORIGINAL]

    @property
    def is_alone(self) -> bool:
        return not list(self._other_rows())

    def has_other(self, status: Status) -> bool:
        return any(self._statuses[row] == status for row in self._other_rows())

    def should_serve_metrics(self) -> bool:
        return self._statuses[self._row] == Status.SERVING or not self.has_other(Status.SERVING)

    def available_slots(self, concurrency: int) -> int:
        """Return how many slots this process may use."""
        if self.has_other(Status.SERVING):
            return 0
        return max(0, concurrency - sum(self._busy_slots[row] for row in self._other_rows()))

    def count_returns(self, task_id: bytes) -> int:
        """Return how often this worker has returned the task to its queue because it was blocked."""
        return self._memory[RETURNS_OFFSET:].count(task_id)

    def record_return(self, task_id: bytes) -> None:
        self._memory[RETURNS_OFFSET:] = (task_id + self._memory[RETURNS_OFFSET:])[:RETURNS_BYTES]

    def _other_rows(self) -> Iterator[int]:
        return (row for row, status in enumerate(self._statuses) if status and row != self._row)

    # ---- the original process -------------------------------------------------------------------------

    def reap(self) -> list[Status]:
        """Remove the replacements that have exited, and return the last status of each."""
        last_statuses = []
        for row in () if self.is_replacement else self._other_rows():
            with suppress(ChildProcessError):  # The app has collected the exit status.
                if not os.waitpid(self._pids[row], os.WNOHANG)[0]:
                    continue
            last_statuses.append(Status(self._statuses[row]))
            self._busy_slots[row], self._statuses[row] = 0, Status.ABSENT
        return last_statuses

    def needs_replacement(self, concurrency: int) -> bool:
        is_retired = set(self._statuses) == {Status.RETIRED, Status.ABSENT}
        return not self.is_replacement and is_retired and sum(self._busy_slots) < concurrency

    def start_replacement(self) -> None:
        """Run the worker's command line in a new process. Raises ``OSError``."""
        if self._file is None or not self._file.is_open:
            raise OSError("the worker has no shared memory file")
        row, initial = list(self._statuses).index(Status.ABSENT), self._initial_state
        shared = [descriptor for descriptor in (self._file, self.listener) if descriptor is not None]
        variables = {descriptor.variable: descriptor.identity for descriptor in shared}
        variables |= {ROW_VARIABLE: str(row), HAS_REGISTERED_VARIABLE: "1"}
        self._statuses[row] = Status.STARTING
        try:
            process = subprocess.Popen(
                original_command(),
                stdin=subprocess.DEVNULL,
                cwd=initial.directory,
                env=original_environ(initial.environ) | variables,
                umask=initial.umask,
                pass_fds=[descriptor.number for descriptor in shared],
                process_group=0,  # A restart of the original ends the subprocesses in its own group.
            )
        except OSError:
            self._statuses[row] = Status.ABSENT
            raise
        self._pids[row] = process.pid
        process.returncode = 0  # `reap` collects the process instead, because this object does not survive a restart.
        get_log().info("replacement process started", pid=process.pid)

    def stop_replacements(self, timeout_s: float) -> None:
        """Make the replacements drain, and wait for them. Kill those that take longer than ``timeout_s``."""
        if self.is_replacement or forks.is_forked():
            return
        self.publish(Status.STOPPING)
        self.cancel_start()
        for _ in range(round(timeout_s / POLL_S)):
            self.reap()
            if self.is_alone:
                return
            threading.Event().wait(POLL_S)
        self._kill(*Status)

    def cancel_start(self) -> None:
        """Kill the replacement that is still starting, if any. It has no tasks, and is no longer needed."""
        self._kill(Status.STARTING)

    def _kill(self, *statuses: Status) -> None:
        for row in self._other_rows():
            if self._statuses[row] in statuses and self._pids[row]:
                with suppress(ProcessLookupError):
                    os.kill(self._pids[row], signal.SIGKILL)
                self._statuses[row] = Status.RETIRED  # `reap` must not report a failed start.


def _create_file() -> Descriptor | None:
    try:
        number = portability.create_unnamed_file("tq-roster")
        os.ftruncate(number, RETURNS_OFFSET + RETURNS_BYTES)
    except OSError as error:
        get_log().warning("cannot create shared memory, so no replacement process can start", error=str(error))
        return None
    return Descriptor(TABLE_VARIABLE, number)
