"""Detects when every slot is occupied and one of the handlers has ignored a request to stop.

A handler can be stuck in a C call without a timeout, for example. A thread can only be killed with its process.
"""

from __future__ import annotations

from collections.abc import Collection

from tq.system import Clock
from tq.worker.attempts.attempt import RunningAttempt


class StuckSlotDetector:
    """Watches a worker's slots. Call ``poll`` periodically, always from the same thread."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._occupants: dict[int, bool] = {}  # While all slots are full: whether each attempt is stuck, by fence.
        self._changed_ms = 0

    def poll(self, running: Collection[RunningAttempt], slots: int) -> int:
        """Return for how long the same attempts have occupied all slots if one of them is stuck, and otherwise 0.

        A handler is stuck if it keeps running although the worker has given up its attempt.
        """
        now_ms = self._clock.monotonic_ms()
        occupants = {attempt.fence: attempt.is_abandoned for attempt in running} if len(running) >= slots else {}
        if occupants != self._occupants:
            self._occupants, self._changed_ms = occupants, now_ms
        return now_ms - self._changed_ms if any(occupants.values()) else 0
