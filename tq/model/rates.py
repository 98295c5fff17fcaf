"""Rates: ``100/s``, ``5/m``, ``1/10s``, ``100/s burst 20``. How they are written, and how many may start by one.

What has started by a rate is kept as one number: the moment from which on nothing is owed (GCRA; log time, in ns). Each
start moves it on by one interval. It may lie ahead of now by the burst, less one: so up to ``burst`` start at once, and
over any time no more than the rate yields and the burst. A clock that leaps gives one burst, however far it leaps.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

from tq import limits
from tq.errors import InvalidRequest

_UNITS: Final = {"ms": 1, "s": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
_TEXT: Final = re.compile(r"([0-9]{1,9})/([0-9]{0,9})(ms|s|min|m|h|d)(?: burst ([0-9]{1,9}))?")
_NS: Final = 1_000_000  # a ms
SYNTAX_HINT: Final = "a rate such as 100/s, 5/m, 1/10s or 100/s burst 20"


class Rate(NamedTuple):
    """``starts`` in ``per_ms``, and up to ``burst`` at once: what BURST_MS yield, unless it is said."""

    starts: int
    per_ms: int
    burst: int

    def __str__(self) -> str:
        unit = next(name for name in ("d", "h", "m", "s", "ms") if self.per_ms % _UNITS[name] == 0)
        many = self.per_ms // _UNITS[unit]
        burst = f" burst {self.burst}" if self.burst != _default_burst(self.starts, self.per_ms) else ""
        return f"{self.starts}/{many if many > 1 else ''}{unit}{burst}"

    @property
    def interval_ns(self) -> int:
        """Rounded up: never more than the rate."""
        return -(-self.per_ms * _NS // self.starts)

    def available(self, moment_ns: int, now_ms: int) -> int:
        """How many may start now."""
        interval_ns, now_ns = self.interval_ns, now_ms * _NS
        return max(0, (now_ns + self.burst * interval_ns - max(moment_ns, now_ns)) // interval_ns)

    def consume(self, moment_ns: int, now_ms: int, count: int) -> int:
        """The moment after ``count`` starts; below 0: that many are given back."""
        return max(0, max(moment_ns, now_ms * _NS) + count * self.interval_ns)

    def adopt(self, moment_ns: int, now_ms: int) -> int:
        """The moment when this rate takes the place of another one: no more is owed than for a burst."""
        return min(moment_ns, now_ms * _NS + self.burst * self.interval_ns)

    def next_start_ms(self, moment_ns: int) -> int:
        """When the next one may start."""
        return max(0, -(-(moment_ns - (self.burst - 1) * self.interval_ns) // _NS))


def parse(field: str, text: Any) -> Rate:
    """Raises InvalidRequest, naming the field."""
    found = _TEXT.fullmatch(text) if text.__class__ is str else None
    if found is None:
        raise InvalidRequest.of(field, text, f"must be {SYNTAX_HINT}")
    starts, per_ms = int(found[1]), int(found[2] or 1) * _UNITS[found[3]]
    if not (1 <= starts <= limits.RATE_STARTS_MAX and 1 <= per_ms <= limits.RATE_PER_MS_MAX):
        raise InvalidRequest.of(
            field, text, f"must allow 1 to {limits.RATE_STARTS_MAX:,} tasks in a period of 1 ms to 366 days"
        )
    burst = int(found[4]) if found[4] else _default_burst(starts, per_ms)
    if not 1 <= burst <= limits.RATE_STARTS_MAX:
        raise InvalidRequest.of(field, text, f"must have a burst of 1 to {limits.RATE_STARTS_MAX:,}")
    return Rate(starts, per_ms, burst)


def _default_burst(starts: int, per_ms: int) -> int:
    return max(1, starts * limits.RATE_BURST_MS // per_ms)
