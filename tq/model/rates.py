"""Parsing and evaluation of rate limits such as ``100/s``, ``5/m``, ``1/10s`` and ``100/s burst 20``.

The limiter uses the generic cell rate algorithm (GCRA). Its whole state is one number, ``moment_ns``: the time at which
all earlier starts are paid off and a full burst is available again, in nanoseconds of log time. Each task that starts
advances it by one interval, counting from now at the earliest. A task may start while that time is at most
``burst - 1`` intervals ahead of now. Up to ``burst`` tasks can therefore start together, and no period has more starts
than the rate allows plus one burst. A clock jump of any size allows only one burst. ``StrictRate`` lengthens the
interval, so that a default burst fits into the rate.
"""

import re
from typing import Any, Final, NamedTuple

from tq import limits
from tq.errors import InvalidRequest

_UNITS: Final = {"ms": 1, "s": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
_TEXT: Final = re.compile(r"([0-9]{1,9})/([0-9]{0,9})(ms|s|min|m|h|d)(?: burst ([0-9]{1,9}))?")
_NS: Final = 1_000_000  # Nanoseconds per millisecond.
SYNTAX_HINT: Final = "a rate such as 100/s, 5/m, 1/10s or 100/s burst 20"


class Rate(NamedTuple):
    """A limit of ``starts`` tasks per ``per_ms``, of which up to ``burst`` may start together.

    The default burst is the number of starts that the rate allows in ``limits.RATE_BURST_MS``.
    """

    starts: int
    per_ms: int
    burst: int

    def __str__(self) -> str:
        """Format the rate as users write it, such as ``100/5m burst 10``. A default burst is omitted."""
        burst = f" burst {self.burst}" if self.burst != _default_burst(self.starts, self.per_ms) else ""
        return f"{self.starts}/{format_period(self.per_ms)}{burst}"

    @property
    def interval_ns(self) -> int:
        """The time between two starts, rounded up so that the rate is never exceeded."""
        # `-(-a // b)` divides and rounds up.
        return -(-self.per_ms * _NS // self.starts)

    @property
    def burst_ns(self) -> int:
        """The time in which a whole burst is paid off."""
        return self.burst * self.interval_ns

    def available(self, moment_ns: int, now_ms: int) -> int:
        """Return how many tasks may start now."""
        interval_ns, now_ns = self.interval_ns, now_ms * _NS
        return max(0, (now_ns + self.burst_ns - max(moment_ns, now_ns)) // interval_ns)

    def consume(self, moment_ns: int, now_ms: int, count: int) -> int:
        """Return the limiter's state after ``count`` more tasks have started. A negative count refunds starts."""
        return max(0, max(moment_ns, now_ms * _NS) + count * self.interval_ns)

    def adopt(self, moment_ns: int, now_ms: int) -> int:
        """Return the limiter's state for this rate, given its state under the rate that applied before.

        A slow old rate can leave ``moment_ns`` far in the future, where it would keep blocking tasks. It is therefore
        capped at the time that this rate needs for one burst.
        """
        return min(moment_ns, now_ms * _NS + self.burst_ns)

    def next_start_ms(self, moment_ns: int) -> int:
        """Return the earliest time at which the next task may start, rounded up to a millisecond."""
        return max(0, -(-(moment_ns - self.burst_ns + self.interval_ns) // _NS))


class StrictRate(Rate):
    """A rate whose periods never have more than ``starts`` starts, unless it has a burst of its own."""

    __slots__ = ()

    @property
    def interval_ns(self) -> int:
        early_starts = self._burst - 1 if self._is_default else 0
        return -(-self.per_ms * _NS // (self.starts - early_starts))

    @property
    def burst_ns(self) -> int:
        return self._burst * self.interval_ns

    @property
    def _burst(self) -> int:
        return min(self.burst, max(1, self.starts // limits.RATE_BURSTS_MIN)) if self._is_default else self.burst

    @property
    def _is_default(self) -> bool:
        return self.burst == _default_burst(self.starts, self.per_ms)


def parse(field: str, text: Any) -> Rate:
    """Parse a rate. Raises InvalidRequest that names ``field``."""
    parts = split(text)
    if parts is None:
        raise InvalidRequest.of(field, text, f"must be {SYNTAX_HINT}")
    starts, per_ms, burst = parts
    if not (1 <= starts <= limits.RATE_STARTS_MAX and 1 <= per_ms <= limits.RATE_PER_MS_MAX):
        raise InvalidRequest.of(
            field, text, f"must allow 1 to {limits.RATE_STARTS_MAX:,} tasks in a period of 1 ms to 366 days"
        )
    if burst is None:
        burst = _default_burst(starts, per_ms)
    if not 1 <= burst <= limits.RATE_STARTS_MAX:
        raise InvalidRequest.of(field, text, f"must have a burst of 1 to {limits.RATE_STARTS_MAX:,}")
    return Rate(starts, per_ms, burst)


def split(text: Any) -> tuple[int, int, int | None] | None:
    """Return a rate's count, period in milliseconds and optional burst, or None if its syntax is wrong."""
    match = _TEXT.fullmatch(text) if text.__class__ is str else None
    if match is None:
        return None
    count, unit_count, unit, burst = match.groups()
    return int(count), int(unit_count or 1) * _UNITS[unit], int(burst) if burst else None


def format_period(per_ms: int) -> str:
    """Format the period of a rate, such as ``s`` or ``5m``."""
    unit = next(name for name in ("d", "h", "m", "s", "ms") if per_ms % _UNITS[name] == 0)
    unit_count = per_ms // _UNITS[unit]
    return f"{unit_count if unit_count > 1 else ''}{unit}"


def _default_burst(starts: int, per_ms: int) -> int:
    return max(1, starts * limits.RATE_BURST_MS // per_ms)
