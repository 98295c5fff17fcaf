"""The client's clock, which follows real time even if the program freezes or shifts its own, as some tests do.

Timeouts, backoff and failure detection need real time. The clock is therefore compared with the kernel's tick counter
once a second, and whenever it appears to run backwards or stand still. The ticks are too coarse and too slow to read to
serve as the clock itself.
"""

from tq import portability
from tq.system import Clock, RealClock

CHECK_INTERVAL_MS = 1_000  # How long the clock is trusted after a comparison.
EQUAL_READINGS_MAX = 32  # After this many equal readings, the clock may be frozen.
DRIFT_MS_MAX = 50  # A larger difference is corrected. This is well above one tick.


class SteadyClock:
    """A self-correcting monotonic clock that is thread-safe and reentrant.

    A correction can move it backwards by less than a second.
    """

    def __init__(self, clock: Clock | None = None) -> None:
        source = clock or RealClock()
        self.wall_ms = source.wall_ms
        self._read_ms = source.monotonic_ms
        self._offset_ms = 0  # The correction that is added to each reading.
        # A trusted reading, and the kernel's tick counter at the same moment.
        self._reference = (self._read_ms(), portability.kernel_ticks_ms())
        self._last_ms = self._reference[0]  # The latest time that this clock has returned.
        self._next_check_ms = self._last_ms + CHECK_INTERVAL_MS  # When to compare with the tick counter again.
        self._repeated_readings = 0  # Readings since the last comparison that did not advance. Many suggest a freeze.

    def monotonic_s(self) -> float:
        return self.monotonic_ms() / 1000

    def monotonic_ms(self) -> int:
        """Return the monotonic time in milliseconds, corrected if a test library has frozen or shifted the clock."""
        now_ms = self._read_ms() + self._offset_ms
        # The clock has advanced, and the periodic check is not due yet.
        if self._last_ms < now_ms < self._next_check_ms:
            self._last_ms = now_ms
            return now_ms
        # Calls within one millisecond get equal readings, but many equal readings suggest a frozen clock.
        if now_ms == self._last_ms and self._repeated_readings < EQUAL_READINGS_MAX:
            self._repeated_readings += 1
            return now_ms
        return self._check_against_ticks(now_ms)

    def _check_against_ticks(self, now_ms: int) -> int:
        """Return the clock reading ``now_ms``, or the real time if the reading has drifted from it.

        The real time is an earlier reading (``_reference``) plus the kernel ticks that have elapsed since. A correction
        is stored in ``_offset_ms``, so that it also applies to later readings.
        """
        ticks_ms = portability.kernel_ticks_ms()
        reference_ms, reference_ticks_ms = self._reference
        real_ms = reference_ms + ticks_ms - reference_ticks_ms
        if abs(real_ms - now_ms) > DRIFT_MS_MAX:
            self._offset_ms = real_ms - self._read_ms()
            now_ms = real_ms
        # The reference is renewed only once per interval. Otherwise, frequent checks would each see too little drift to
        # detect a frozen clock.
        if real_ms - reference_ms >= CHECK_INTERVAL_MS:
            self._reference = (now_ms, ticks_ms)
        self._repeated_readings = 0
        self._last_ms = now_ms
        self._next_check_ms = self._reference[0] + CHECK_INTERVAL_MS
        return now_ms
