"""Passes finished attempts from other threads to the worker's event loop, with one wakeup for each burst."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from tq.protocol.outcomes import AttemptOutcome
from tq.worker.attempts.attempt import FinishCallback, RunningAttempt

Wake = Callable[[Callable[[], None]], None]
"""Schedules a function on the loop's thread. It is safe to call from any thread, and never raises."""


class CompletionQueue:
    """A queue of finished attempts. Call ``put`` on any thread, and ``done`` is called on the loop's thread."""

    def __init__(self, done: FinishCallback, wake: Wake) -> None:
        self._done = done
        self._wake = wake
        self._pending: deque[tuple[RunningAttempt, AttemptOutcome]] = deque()
        self._is_woken = False

    def put(self, attempt: RunningAttempt, outcome: AttemptOutcome) -> None:
        """Queue a finished attempt, and wake the event loop unless a wakeup is already pending."""
        self._pending.append((attempt, outcome))
        if not self._is_woken:
            self._is_woken = True
            self._wake(self._deliver)

    def snapshot(self) -> list[tuple[RunningAttempt, AttemptOutcome]]:
        """Return the completions that have not been delivered yet. Safe to call from any thread."""
        return list(self._pending)

    def _deliver(self) -> None:
        self._is_woken = False  # Clear first, so that a completion added during delivery wakes the loop again.
        pending = self._pending
        while pending:
            self._done(*pending.popleft())
