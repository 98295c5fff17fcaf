"""Detects handlers that have ignored a request to stop, and keeps them from taking every slot.

A handler can be stuck in a C call without a timeout, for example. A thread can only be killed with its process. An
embedded worker cannot restart itself, so it postpones the retries of a hung call instead. The first retry may take the
last slot, because a call that has hung once often succeeds.
"""

from collections.abc import Callable, Collection
from typing import Any, Final

from tq import limits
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


# ---- retries -----------------------------------------------------------------------------------------

DELAY_MS_MIN: Final = 1_000
DELAY_MS_MAX: Final = limits.MINUTE_MS
POSTPONED_EVENT: Final = "retry postponed, because its earlier attempt is stuck and it would take the last slot"


class StuckRetries:
    """Decides which granted tasks must wait."""

    def __init__(self, log_event: Callable[[str, dict[str, Any]], None]) -> None:
        self._log_event = log_event
        self._stuck_since_ms: dict[bytes, int] = {}  # The start of each task's oldest stuck attempt, by task ID.
        self._logged_ids: set[bytes] = set()

    def update(self, running: Collection[RunningAttempt]) -> bool:
        """Find the handlers that are still running after a request to stop, and return whether there are any."""
        self._stuck_since_ms = {
            each.id: attempt.started_ms
            for attempt in reversed(list(running))
            if attempt.stop_reason is not None and attempt.handler.executor != "process"
            for each in attempt.items or [attempt]
        }
        self._logged_ids &= self._stuck_since_ms.keys()
        return bool(self._stuck_since_ms)

    def find_delay_ms(
        self, attempt: RunningAttempt, occupants: Collection[RunningAttempt], slots: int, now_ms: int
    ) -> int | None:
        """Return for how long to postpone a new attempt, or None if it may start."""
        if (since_ms := self._stuck_since_ms.get(attempt.id)) is None:
            return None
        # A running retry of a stuck task will probably hang too.
        lost_slots = sum(each.id in self._stuck_since_ms for each in occupants)
        if lost_slots < max(2, slots - 1):
            return None
        if attempt.id not in self._logged_ids:
            self._logged_ids.add(attempt.id)
            self._log_event(POSTPONED_EVENT, {"id": attempt.context.id, "type": attempt.context.type})
        return min(max(DELAY_MS_MIN, (now_ms - since_ms) // 4), DELAY_MS_MAX)
