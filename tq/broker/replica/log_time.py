"""Log time: the timestamp of each log entry, which governs all delays, expiry and retention.

Log time follows the wall clock but never runs backwards. If the wall clock is set back, log time advances at half speed
until the wall clock catches up. Timers therefore neither fire early nor stop.

The wall clock here is the median of all voters' wall clocks, as last reported to the leader. One wrong clock, even the
leader's own, has no effect. A single node uses its own clock.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable

from tq.system import Clock


class LogTime:
    """The clock for the timestamps of Raft log entries, which never runs backwards.

    It follows the median of the voters' wall clocks.
    """

    def __init__(self, clock: Clock, start_ms: int, offsets_ms: Callable[[], Iterable[int]] = lambda: ()) -> None:
        """``start_ms`` is the last applied entry's time.

        ``offsets_ms`` returns each other voter's clock minus this node's.
        """
        self._clock = clock
        self._offsets_ms = offsets_ms
        self._last_ms = float(start_ms)
        self._last_monotonic_ms = clock.monotonic_ms()

    def now_ms(self) -> int:
        """Return the current log time, which is at least that of every known entry.

        Log time is the voters' median wall time. If that was set back, log time advances at half speed from the last
        entry instead, until the wall time catches up.

        The result is not stored. A follower's clock may be wrong, and a stored value could never be taken back, so it
        would distort the timestamps if this node became the leader.
        """
        return int(max(self._median_wall_ms(), self._half_speed_ms()))

    def next_ms(self) -> int:
        """Return the timestamp for an entry that this node proposes now, and record it as the latest one.

        This is the voters' median wall time. If that was set back, log time advances at half speed from the last entry
        instead, so that it neither stops nor runs backwards.
        """
        self._last_ms = max(float(self._median_wall_ms()), self._half_speed_ms())
        self._last_monotonic_ms = self._clock.monotonic_ms()
        return int(self._last_ms)

    def next_cutoff_ms(self) -> int:
        """Return a time that separates the existing log entries from the future ones.

        All existing entries have this timestamp or an earlier one. Every entry that this node proposes afterwards has a
        later one.
        """
        time_ms = self.next_ms()
        self.observe(time_ms + 1)
        return time_ms

    def observe(self, time_ms: int) -> None:
        """Advance log time to at least the timestamp of an applied entry."""
        if time_ms > self._last_ms:
            self._last_ms = float(time_ms)
            self._last_monotonic_ms = self._clock.monotonic_ms()

    def offset_ms(self) -> int:
        """Return this node's wall clock minus the median. A positive offset means that this node is ahead."""
        return self._clock.wall_ms() - self._median_wall_ms()

    def ahead_ms(self) -> int:
        """Return how far log time is ahead of the wall clock after the clock was set back, or 0."""
        return max(0, self.now_ms() - self._median_wall_ms())

    def _half_speed_ms(self) -> float:
        """Return the lower limit for log time, which advances at half speed from the last entry."""
        return self._last_ms + (self._clock.monotonic_ms() - self._last_monotonic_ms) / 2

    def _median_wall_ms(self) -> int:
        """Return the median of all voters' wall clocks, so that one wrong clock has no effect."""
        offset_ms = statistics.median_low([0, *self._offsets_ms()])
        return self._clock.wall_ms() + offset_ms
