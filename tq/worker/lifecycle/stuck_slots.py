"""Detects when every slot is occupied by a handler that will not finish, so that the worker cannot run more tasks.

- The handlers were asked to stop and did not, for example in a C call without a timeout. A thread can only be killed
  with its process, so the worker restarts.
- The handlers are waiting for other tasks, which also need a slot. Another worker may have one, so this is only logged.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from tq.system import Clock
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.lifecycle.time_limit import run_with_time_limit
from tq.worker.logger import get_log

STUCK_RESTART_MS: Final = 30_000
BLOCKED_WARNING_MS: Final = 10_000
HINT: Final = "return a workflow instead of waiting for it, or run those tasks on other workers"


class StuckSlotDetector:
    """Watches a worker's slots. Call ``poll`` periodically, always from the same thread."""

    def __init__(self, slots: int, clock: Clock) -> None:
        self._slots = slots
        self._clock = clock
        # Since when all slots have been held by handlers that the worker could not stop, or None.
        self._stuck_since_ms: int | None = None
        self._fences: set[int] = set()  # The fencing tokens of the running attempts, while all slots are full.
        # When that set last changed, or None once a warning was logged for it.
        self._unchanged_since_ms: int | None = None

    def poll(self, running: Collection[RunningAttempt]) -> bool:
        """Return whether the worker should restart, because stuck handlers have occupied all slots for
        ``STUCK_RESTART_MS``.

        A handler is stuck if it keeps running although the worker has given up its attempt (``is_abandoned``).
        """
        is_full = len(running) >= self._slots
        now_ms = self._clock.monotonic_ms()
        self._warn_if_all_waiting(running if is_full else (), now_ms)
        if not is_full or not all(attempt.is_abandoned for attempt in running):
            self._stuck_since_ms = None
            return False
        if self._stuck_since_ms is None:
            self._stuck_since_ms = now_ms
        return now_ms - self._stuck_since_ms >= STUCK_RESTART_MS

    def _warn_if_all_waiting(self, running: Collection[RunningAttempt], now_ms: int) -> None:
        """Log one warning if the same attempts have filled all slots for a while, and all are waiting for other tasks.

        Those other tasks may be unable to start because no slot is free. ``running`` holds the attempts if all slots
        are full, and is empty otherwise. Attempts are identified by their fencing tokens.
        """
        fences = {attempt.fence for attempt in running}
        if fences != self._fences:
            self._fences, self._unchanged_since_ms = fences, now_ms
        elif self._unchanged_since_ms is None or now_ms - self._unchanged_since_ms < BLOCKED_WARNING_MS:
            return
        elif fences and all(attempt.context.task_waits for attempt in running):
            # None prevents another warning until the attempts in the slots change.
            self._unchanged_since_ms = None
            types = sorted({attempt.context.type for attempt in running})
            event = "all slots are blocked waiting for other tasks"
            run_with_time_limit(lambda: get_log().warning(event, types=types, hint=HINT))
