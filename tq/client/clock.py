"""The client's clock: real time, also in a program that stops or moves its own, as tests do that freeze time.

A time-out, a backoff and a silent broker are matters of real time. So what the clock says is compared with the kernel's
ticks: when a second seems to be over, when time seems to run back, and when it seems to stand. (The ticks are too
coarse and cost too much to be the clock.)
"""

from __future__ import annotations

import os

from tq.system import Clock, RealClock

CHECK_INTERVAL_MS = 1_000  # behind the last comparison
EQUAL_READINGS_MAX = 32  # readings that found no time gone since the one before: it may stand
DRIFT_MS_MAX = 50  # well above a tick


class SteadyClock:
    """Any thread may ask, also in the middle of asking. A correction may take it back by less than a second."""

    def __init__(self, clock: Clock | None = None) -> None:
        given = clock or RealClock()
        self.wall_ms = given.wall_ms
        self._read_ms = given.monotonic_ms
        self._offset_ms = 0  # of the clock
        self._reference = (self._read_ms(), _ticks_ms())
        self._last_ms = self._reference[0]
        self._next_check_ms = self._last_ms + CHECK_INTERVAL_MS
        self._equal_readings = 0

    def monotonic_s(self) -> float:
        return self.monotonic_ms() / 1000

    def monotonic_ms(self) -> int:
        now_ms = self._read_ms() + self._offset_ms
        if self._last_ms < now_ms < self._next_check_ms:
            self._last_ms = now_ms
            return now_ms
        if now_ms == self._last_ms and self._equal_readings < EQUAL_READINGS_MAX:
            self._equal_readings += 1
            return now_ms
        return self._check_against_ticks(now_ms)

    def _check_against_ticks(self, now_ms: int) -> int:
        ticks_ms = _ticks_ms()
        since_ms, since_ticks_ms = self._reference
        real_ms = since_ms + ticks_ms - since_ticks_ms
        if abs(real_ms - now_ms) > DRIFT_MS_MAX:
            self._offset_ms = real_ms - self._read_ms()
            now_ms = real_ms
        if real_ms - since_ms >= CHECK_INTERVAL_MS:
            self._reference = (now_ms, ticks_ms)
        self._equal_readings = 0
        self._last_ms = now_ms
        self._next_check_ms = self._reference[0] + CHECK_INTERVAL_MS
        return now_ms


def _ticks_ms() -> int:
    return round(os.times().elapsed * 1000)
