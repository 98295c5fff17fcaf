"""Log time: the timestamp of each log entry, which governs all delays, expiry and retention.

Log time follows the wall clock but never runs backwards. If the wall clock is set back, log time advances at half speed
until the wall clock catches up. Timers therefore neither fire early nor stop.

The wall clock here is the median of all voters' wall clocks, as last reported to the leader. One wrong clock, even the
leader's own, has no effect. A single node uses its own clock.
"""

from collections.abc import Callable, Iterable

from tq.system import Clock


class LogTime:
    def __init__(self, clock: Clock, start_ms: int, offsets_ms: Callable[[], Iterable[int]] = lambda: ()) -> None:
        """Create the clock, starting at ``start_ms``, the timestamp of the last applied log entry.

        ``offsets_ms`` returns how far each other voter's wall clock is ahead of this node's.
        """
        self._clock = clock
        self._offsets_ms = offsets_ms
        self._last_ms = float(start_ms)
        self._last_monotonic_ms = clock.monotonic_ms()

    def now_ms(self) -> int:
        """Return the current log time, which is at least the timestamp of every known entry.

        Unlike ``next_ms``, this method does not record its result as the latest timestamp. It also runs on followers,
        whose clocks may be wrong. Log time never runs backwards, so a recorded wrong value would distort the timestamps
        if this node became the leader.
        """
        return int(max(self._median_wall_ms(), self._half_speed_ms(self._clock.monotonic_ms())))

    def next_ms(self) -> int:
        """Return the timestamp for an entry that this node proposes now, and record it as the latest one."""
        monotonic_ms = self._clock.monotonic_ms()
        self._last_ms = max(self._median_wall_ms(), self._half_speed_ms(monotonic_ms))
        self._last_monotonic_ms = monotonic_ms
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
        """Return how far this node's wall clock is ahead of the median of all voters' clocks. Negative means behind."""
        return self._clock.wall_ms() - self._median_wall_ms()

    def ahead_ms(self) -> int:
        """Return how far log time is ahead of the wall clock after the clock was set back, or 0."""
        return max(0, self.now_ms() - self._median_wall_ms())

    def _half_speed_ms(self, monotonic_ms: int) -> float:
        """Return the last entry's timestamp plus half of the real time that has passed since then."""
        return self._last_ms + (monotonic_ms - self._last_monotonic_ms) / 2

    def _median_wall_ms(self) -> int:
        """Return the median of all voters' wall clocks, so that one wrong clock has no effect."""
        # Each offset is how far another voter's clock is ahead of this node's. The 0 stands for this node.
        offsets_ms = sorted([0, *self._offsets_ms()])
        return self._clock.wall_ms() + offsets_ms[(len(offsets_ms) - 1) // 2]  # The lower of two medians.
