"""Measures how much of the key-value store each task uses, for the disk forecast.

The unit is bytes multiplied by seconds. Multiplied by a task rate, it gives the size at which the store levels off,
for any mix of sizes and expiry times.
"""

from typing import Final

import attrs

from tq import limits

WINDOW_MS_MIN: Final = limits.HOUR_MS
WINDOW_TASKS_MIN: Final = 100


@attrs.define
class Window:
    start_ms: int
    byte_ms: int = 0
    created: int = 0
    completed: int = 0

    @property
    def tasks(self) -> int:
        return max(self.created, self.completed)  # A backlog produces results without new submissions.


class KeyValueUsage:
    """The usage in the last complete window, so that the forecast follows a change of the expiry time."""

    def __init__(self) -> None:
        self._current: Window | None = None
        self._complete: Window | None = None

    @property
    def byte_seconds_per_task(self) -> int:
        """The mean usage, or 0 if there were too few tasks. The first window counts before it is complete."""
        window = self._complete or self._current
        if window is None or window.tasks < WINDOW_TASKS_MIN:
            return 0
        return max(0, window.byte_ms) // (1000 * window.tasks)

    def record(self, time_ms: int, byte_ms: int) -> Window:
        """Add an applied entry, and return the window in which to count its tasks."""
        window = self._current
        if window is None or (time_ms - window.start_ms >= WINDOW_MS_MIN and window.tasks >= WINDOW_TASKS_MIN):
            self._complete = window
            self._current = window = Window(time_ms)
        window.byte_ms += byte_ms
        return window
