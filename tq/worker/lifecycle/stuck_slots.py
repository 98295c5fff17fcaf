"""Sees when all slots are held by handlers that will not end by themselves: the worker would never run a task again.

- They were told to stop, and do not: a call of C without a time-out, say. A thread can only be ended with its process,
  so the worker begins anew.
- They wait for other tasks, which need a slot, too. Another worker may have one, so this is only said.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from tq.system import Clock
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.log import get_log

STUCK_RESTART_MS: Final = 30_000
BLOCKED_WARNING_MS: Final = 10_000
HINT: Final = "return a workflow instead of waiting for it, or run those tasks on other workers"


class StuckSlotDetector:
    """``look`` is called now and then, on one thread."""

    def __init__(self, count: int, clock: Clock) -> None:
        self._slots = count
        self._clock = clock
        self._stuck_since_ms: int | None = None
        self._fences: set[int] = set()  # fences of the jobs that have all slots
        self._unchanged_since_ms: int | None = None  # None: it was told

    def poll(self, running: Collection[RunningAttempt]) -> bool:
        """Whether there is no hope for them."""
        is_full = len(running) >= self._slots
        now_ms = self._clock.monotonic_ms()
        self._warn_if_all_waiting(running if is_full else (), now_ms)
        if not is_full or not all(job.is_abandoned for job in running):
            self._stuck_since_ms = None
            return False
        if self._stuck_since_ms is None:
            self._stuck_since_ms = now_ms
        return now_ms - self._stuck_since_ms >= STUCK_RESTART_MS

    def _warn_if_all_waiting(self, running: Collection[RunningAttempt], now_ms: int) -> None:
        """Once for the same jobs."""
        held = {job.fence for job in running}
        if held != self._fences:
            self._fences, self._unchanged_since_ms = held, now_ms
        elif self._unchanged_since_ms is None or now_ms - self._unchanged_since_ms < BLOCKED_WARNING_MS:
            return
        elif held and all(job.context.waits for job in running):
            self._unchanged_since_ms = None
            types = sorted({job.context.type for job in running})
            get_log().warning("all slots are blocked waiting for other tasks", types=types, hint=HINT)
