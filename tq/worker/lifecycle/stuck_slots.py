"""Detects when every slot is occupied by a handler that will not finish, so that the worker cannot run more tasks.

- Handlers were asked to stop and did not, for example in a C call without a timeout. A thread can only be killed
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

BLOCKED_WARNING_MS: Final = 10_000
HINT: Final = "return a workflow instead of waiting for it, or run those tasks on other workers"


class StuckSlotDetector:
    """Watches a worker's slots. Call ``poll`` periodically, always from the same thread."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._occupants: dict[int, bool] = {}  # While all slots are full: whether each attempt is stuck, by fence.
        self._changed_ms = 0
        self._has_warned = False

    def poll(self, running: Collection[RunningAttempt], slots: int) -> int:
        """Return for how long the same attempts have occupied all slots if one of them is stuck, and otherwise 0.

        A handler is stuck if it keeps running although the worker has given up its attempt.
        """
        now_ms = self._clock.monotonic_ms()
        occupants = {attempt.fence: attempt.is_abandoned for attempt in running} if len(running) >= slots else {}
        if occupants != self._occupants:
            self._occupants, self._changed_ms, self._has_warned = occupants, now_ms, False
        unchanged_ms = now_ms - self._changed_ms
        is_waiting = occupants and all(attempt.context.task_waits for attempt in running)
        if is_waiting and unchanged_ms >= BLOCKED_WARNING_MS and not self._has_warned:
            self._has_warned = True
            types = sorted({attempt.context.type for attempt in running})
            event = "all slots are blocked waiting for other tasks"
            run_with_time_limit(lambda: get_log().warning(event, types=types, hint=HINT))
        return unchanged_ms if any(occupants.values()) else 0
