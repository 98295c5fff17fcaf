"""What ended on other threads, on its way to the worker's loop: only the first of a
burst wakes it, and it takes all."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from tq.protocol.outcomes import Said
from tq.worker.attempts.attempt import Done, Job

Wake = Callable[[Callable[[], None]], None]
"""Run a function on the loop's thread, soon; safe from any thread. Raises nothing."""


class Ended:
    """``put`` on any thread; ``done`` is called on the loop's."""

    def __init__(self, done: Done, wake: Wake) -> None:
        self._done = done
        self._wake = wake
        self._waiting: deque[tuple[Job, Said]] = deque()
        self._is_woken = False

    def put(self, job: Job, said: Said) -> None:
        self._waiting.append((job, said))
        if not self._is_woken:
            self._is_woken = True
            self._wake(self._collect)

    def waiting(self) -> list[tuple[Job, Said]]:
        """From any thread."""
        return list(self._waiting)

    def _collect(self) -> None:
        self._is_woken = False  # before looking: who puts after the look wakes us again
        waiting = self._waiting
        while waiting:
            self._done(*waiting.popleft())
