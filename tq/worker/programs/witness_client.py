"""Starts and queries the witness process (``witness.py``)."""

import os
import socket
import subprocess
from contextvars import Context
from functools import partial
from typing import Final

from tq import portability
from tq.attempt import forks
from tq.util.interrupt_safe import new_lock
from tq.util.warn_once import OnceLogger
from tq.worker.programs import marks, witness

RESPONSE_TIMEOUT_S: Final = 5
_once_log: Final = OnceLogger("tq.worker")


class WitnessClient:
    """Starts a witness on first use, and another one if that was killed. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._socket: socket.socket | None = None
        self._queries = 0
        self._senders: list[int] = []  # One process ID for each signal.
        self._earlier_count = 0  # The signals that earlier witnesses have reported.

    def start_counting(self) -> int:
        """Return ``count_signals()``, and make sure that later signals are counted."""
        with self._lock:
            self.count_signals()
            if self._socket is None:
                try:
                    self._socket, self._earlier_count = _start_witness(), len(self._senders)
                except (OSError, subprocess.CalledProcessError) as error:
                    message = "tq: cannot start a helper process, so a signal can end a task's subprocess unnoticed: %s"
                    _once_log.warn(marks.WITNESS, message, error)
            return len(self._senders)

    def count_signals(self) -> int:
        """Return a number that has grown if a signal has arrived since an earlier call."""
        with self._lock:
            if self._socket is not None:
                try:
                    while (sender := self._query_next(self._socket)) != witness.NO_SIGNAL:
                        self._senders.append(sender)
                except OSError:  # The witness was killed or stopped.
                    self._disconnect()
            return len(self._senders)

    def list_senders(self, count: int) -> list[int]:
        """Return the sender of each signal that has arrived since ``count_signals`` returned ``count``."""
        with self._lock:
            return self._senders[count : self.count_signals()]

    def close(self) -> None:
        with self._lock:
            self.count_signals()  # A thread that outlives its worker must still learn of an earlier signal.
            self._disconnect()

    def _query_next(self, connection: socket.socket) -> int:
        self._queries += 1
        index = len(self._senders) - self._earlier_count
        connection.send(witness.QUERY.pack(self._queries, index), getattr(socket, "MSG_NOSIGNAL", 0))
        while response := connection.recv(witness.RESPONSE.size):
            query, sender = witness.RESPONSE.unpack(response)
            if query == self._queries:  # An interrupted thread may have left its response unread.
                return int(sender)
        raise ConnectionResetError

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def _start_witness() -> socket.socket:
    connection, other_end = socket.socketpair()
    with other_end:
        other_end.setblocking(True)  # Override the default socket timeout.
        command = [portability.python_executable(), "-I", "-S", witness.__file__]
        null, environ = subprocess.DEVNULL, os.environ | {marks.VARIABLE: marks.WITNESS}
        run = partial(subprocess.run, stdin=other_end.fileno(), stdout=null, stderr=null, cwd="/", env=environ)
        try:
            Context().run(run, command, check=True)  # The process must not count as the calling task's program.
        except BaseException:
            connection.close()
            raise
    connection.settimeout(RESPONSE_TIMEOUT_S)
    forks.close_on_fork(connection)
    return connection
