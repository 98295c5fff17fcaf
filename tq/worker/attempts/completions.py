"""What ended on other threads, on its way to the worker's loop: only the first of a
burst wakes it, and it takes all."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from tq.protocol.outcomes import AttemptOutcome
from tq.worker.attempts.attempt import FinishCallback, RunningAttempt

Wake = Callable[[Callable[[], None]], None]
"""Run a function on the loop's thread, soon; safe from any thread. Raises nothing."""


class CompletionQueue:
    """``put`` on any thread; ``done`` is called on the loop's."""

    def __init__(self, done: FinishCallback, wake: Wake) -> None:
        self._done = done
        self._wake = wake
        self._pending: deque[tuple[RunningAttempt, AttemptOutcome]] = deque()
        self._is_woken = False

    def put(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        self._pending.append((job, said))
        if not self._is_woken:
            self._is_woken = True
            self._wake(self._deliver)

    def snapshot(self) -> list[tuple[RunningAttempt, AttemptOutcome]]:
        """From any thread."""
        return list(self._pending)

    def _deliver(self) -> None:
        self._is_woken = False  # before looking: who puts after the look wakes us again
        waiting = self._pending
        while waiting:
            self._done(*waiting.popleft())
