"""Parses durations and sizes as people type them, and formats durations and times."""

import datetime
import math
import re
from datetime import timedelta
from typing import Final

UNIT_SPELLINGS: Final = {
    ("w", "week", "weeks"): 604_800.0,
    ("d", "day", "days"): 86_400.0,
    ("h", "hr", "hrs", "hour", "hours"): 3_600.0,
    ("m", "min", "mins", "minute", "minutes"): 60.0,
    ("s", "sec", "secs", "second", "seconds"): 1.0,
    ("ms", "msec", "millisecond", "milliseconds"): 0.001,
}
UNIT_SECONDS: Final = {word: size for spellings, size in UNIT_SPELLINGS.items() for word in spellings}
_PART: Final = re.compile(r"(\d+(?:[.,]\d+)?)\s*([a-z]+)[\s,]*", re.ASCII)
_THOUSANDS: Final = re.compile(r"\d,\d{3}(?!\d)")
"""A comma that could be either a decimal point or a thousands separator. It is rejected as ambiguous."""
_CAPITAL_M: Final = re.compile(r"\d\s*M(?![A-Za-z])")
_SIZE: Final = re.compile(r"(\d{1,18}(?:\.\d{1,9})?)\s*(?:b|([kmgt])(b|ib?))", re.ASCII)


def parse_seconds(text: str) -> float | None:
    """Return a duration in seconds, or None if ``text`` is not a finite, non-negative duration."""
    normalized = text.strip().lower()
    # A comma is read as a decimal point below, so reject numbers in which it looks like a thousands separator.
    if _THOUSANDS.search(normalized):
        return None
    try:
        value = float(normalized.replace(",", "."))
    except ValueError:
        # The text is not a plain number of seconds. It must then consist only of (number, unit) parts, as in "1 h 30
        # min".
        parts = _PART.findall(normalized)
        if not parts or _PART.sub("", normalized) or any(unit not in UNIT_SECONDS for _number, unit in parts):
            return None
        value = sum(float(number.replace(",", ".")) * UNIT_SECONDS[unit] for number, unit in parts)
    return value if math.isfinite(value) and value >= 0 else None


def describe_ambiguity(text: str) -> str | None:
    """Return a warning if a valid duration has a capital M, which means months in some other programs."""
    if not _CAPITAL_M.search(text) or (seconds := parse_seconds(text)) is None:
        return None
    return f"{text.strip()} means {format_duration(seconds)}, because M stands for minutes. For a month, use 30d"


def parse_bytes(text: str) -> int | None:
    """Return a size such as ``10GB`` (decimal) or ``1.5 GiB`` (binary) in bytes, or None if ``text`` is not one."""
    match = _SIZE.fullmatch(text.strip().lower())
    if match is None:
        return None
    number, prefix, suffix = match.groups()
    factor: int = (1_000 if suffix == "b" else 1_024) ** ("kmgt".index(prefix) + 1) if prefix else 1
    return round(float(number) * factor)


_LAST_EPOCH: Final = 253_402_300_799.9995  # Within the last millisecond that a datetime can represent.


def format_timestamp(epoch: float) -> str:
    """Format Unix time in ISO 8601 and UTC: ``2026-11-26T10:00:00.250Z``.

    Brokers accept times after the year 9999, and ``datetime.max`` rounds to one. They appear as the end of that year.
    """
    moment = datetime.datetime.fromtimestamp(min(epoch, _LAST_EPOCH), datetime.UTC)
    return moment.strftime("%Y-%m-%dT%H:%M:%S.") + f"{moment.microsecond // 1000:03d}Z"


def format_duration(length_s: float) -> str:
    """Format a duration in its two largest units: 3d4h, 5h10m, 7m2s, 9.5s, 20ms."""
    seconds = int(length_s)
    # A larger value would round up to "1000ms".
    if 0 < length_s < 0.9995:
        return f"{max(1, round(length_s * 1000))}ms"
    if seconds < 10:
        return f"{max(0.0, length_s):.1f}".removesuffix(".0") + "s"
    sizes = [("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)]
    parts: list[str] = []
    for unit, size in sizes:
        count, seconds = divmod(seconds, size)
        if count or parts:
            parts.append(f"{count}{unit}")
    # Omit the second unit if its count is 0, as in "5h" instead of "5h0m".
    return parts[0] + (parts[1] if len(parts) > 1 and parts[1][0] != "0" else "")


def format_rough_duration(length_s: float) -> str:
    """Format a rounded duration with non-breaking spaces: 40 ms, 2.5 s, 42 s, 9 min, 1 h 5 min, 14 h, 3 days."""
    # The thresholds are the values that would round up to "1000 ms" and to "10.0 s".
    if length_s < 0.9995:
        return f"{round(length_s * 1000)}\xa0ms" if length_s >= 0.0005 else "0\xa0s"
    if length_s < 9.95:
        return f"{length_s:.1f}".removesuffix(".0") + "\xa0s"
    minutes, hours, days = int(length_s // 60), int(length_s // 3_600), int(length_s // 86_400)
    if not minutes:
        return f"{int(length_s)}\xa0s"
    if not hours:
        return f"{minutes}\xa0min"
    if hours < HOURS_WITH_MINUTES_MAX:
        rest = minutes % 60
        return f"{hours}\xa0h" + (f"\xa0{rest}\xa0min" if rest else "")
    return f"{hours}\xa0h" if days < DAYS_MIN else f"{days}\xa0days"


HOURS_WITH_MINUTES_MAX = 10
DAYS_MIN = 2


def format_age(epoch: float, now: float, past_suffix: str = "") -> str:
    """Format how long ago ``epoch`` was (``7m2s``), or how far ahead it is (``in 5s``).

    A difference below one second may be clock skew, and is shown as ``0s``.
    """
    if epoch > now + 1:
        return f"in {format_duration(epoch - now)}"
    return (format_duration(float(max(0, round(now - epoch)))) if now - epoch >= 1 else "0s") + past_suffix


type Seconds = float | timedelta


def as_seconds(duration: Seconds) -> float:
    """Convert a ``timedelta``. Any other value is returned as it is, and is validated where it is used."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def as_optional_seconds(duration: Seconds | None) -> float | None:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration
