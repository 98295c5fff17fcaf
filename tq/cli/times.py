"""How times are typed and shown: ``10m``, ``1 h 30 min``, a moment in ISO 8601. What is shown can be typed."""

from __future__ import annotations

import datetime
import math
import re
from typing import Final

import typer

from tq.cli.console import print_message
from tq.util.time_format import format_age, format_duration, format_timestamp

__all__ = [
    "add_time_zone",
    "format_age",
    "format_duration",
    "format_time_of_day",
    "format_timestamp",
    "parse_duration",
    "parse_future_time",
    "parse_past_time",
]

UNIT_SPELLINGS: Final = {
    ("w", "week", "weeks"): 604_800.0,
    ("d", "day", "days"): 86_400.0,
    ("h", "hr", "hrs", "hour", "hours"): 3_600.0,
    ("m", "min", "mins", "minute", "minutes"): 60.0,
    ("s", "sec", "secs", "second", "seconds"): 1.0,
    ("ms", "msec", "millisecond", "milliseconds"): 0.001,
}
UNIT_SECONDS: Final = {word: size for words, size in UNIT_SPELLINGS.items() for word in words}
EPOCH_MIN: Final = 1e9
"""A bare number from here on is epoch seconds, as JSON answers have them; a smaller one is a duration."""
EPOCH_MS_MIN: Final = 1e12
"""From here on they are milliseconds, as JavaScript has them."""
EPOCH_MS_MAX: Final = 1e14
DURATION_HINT: Final = 'Use a number of seconds, or a value such as "90s", "10m", "1h30m" or "2d"'
PAST_HINT: Final = 'Use a duration before now, such as "10m" or "2h", or a timestamp such as "2026-11-26T10:00:00Z"'
FUTURE_HINT: Final = 'Use a duration from now, such as "10m", or a timestamp such as "2026-11-26T10:00:00Z"'
_PART: Final = re.compile(r"(\d+(?:[.,]\d+)?)\s*([a-z]+)[\s,]*", re.ASCII)
_THOUSANDS: Final = re.compile(r"\d,\d{3}(?!\d)")
"""A point to some, and nothing to others."""
_MONTHS: Final = re.compile(r"\d\s*M(?![A-Za-z])")
"""Minutes here, months in other programs."""
_COMPACT_DATE: Final = re.compile(r"20\d{6}")
"""``20261126``: a day, and no number of seconds."""


def parse_duration(option: str, text: str | None) -> float | None:
    """A duration in seconds. Raises BadParameter, naming the option."""
    if text is None:
        return None
    found = _try_parse_duration(text)
    if found is None:
        raise typer.BadParameter(f"{text!r} is not a duration. {DURATION_HINT}", param_hint=option)
    if _MONTHS.search(text):
        print_message(
            f"{option} {text} means {format_duration(found)}, because M stands for minutes. For a month, use 30d"
        )
    return found


def parse_past_time(option: str, text: str | None, now: float) -> float | None:
    """A moment as epoch seconds: so long before ``now``, or at that time. Raises BadParameter, naming the option."""
    if text is None:
        return None
    return _parse_time(option, text, re.sub(r"\s+ago\s*$", "", text), -1, now, PAST_HINT)


def parse_future_time(option: str, text: str | None, now: float) -> float | None:
    """As ``past``, but so long behind ``now``."""
    if text is None:
        return None
    return _parse_time(option, text, re.sub(r"^\s*in\s+", "", text), 1, now, FUTURE_HINT)


def _try_parse_duration(text: str) -> float | None:
    bare = text.strip().lower()
    if _THOUSANDS.search(bare):
        return None
    try:
        value = float(bare.replace(",", "."))
    except ValueError:
        parts = _PART.findall(bare)
        if not parts or _PART.sub("", bare) or any(unit not in UNIT_SECONDS for _number, unit in parts):
            return None
        value = sum(float(number.replace(",", ".")) * UNIT_SECONDS[unit] for number, unit in parts)
    return value if math.isfinite(value) and value >= 0 else None


def _parse_time(option: str, text: str, length: str, sign: int, now: float, form: str) -> float:
    """length: the text without the words around a duration."""
    found = None if _COMPACT_DATE.fullmatch(text.strip()) else _try_parse_duration(length)
    if found is not None and found < EPOCH_MIN:
        return now + sign * found
    if found is not None and found < EPOCH_MS_MAX:
        return found / 1000 if found >= EPOCH_MS_MIN else found
    try:
        return datetime.datetime.fromisoformat(add_time_zone(option, text).strip()).timestamp()
    except (ValueError, OverflowError):
        raise typer.BadParameter(f"{text!r} is not a time. {form}", param_hint=option) from None


def add_time_zone(option: str, text: str) -> str:
    """A moment without a zone is local time, as on the wall of the person who types it: the same with its zone, and
    that is said. All other texts stay. Raises BadParameter: the clocks change in that hour."""
    try:
        when = datetime.datetime.fromisoformat(text.strip())
        if when.tzinfo is not None:
            return text
        first, second = when.timestamp(), when.replace(fold=1).timestamp()
        local = when.astimezone().isoformat()
    except (ValueError, OverflowError):
        return text
    if first != second:
        raise typer.BadParameter(
            f"{text!r} is ambiguous because of a daylight saving time change. Add a UTC offset, as in {local!r}",
            param_hint=option,
        )
    print_message(f"{option} {text.strip()} has no time zone and is read as local time ({format_timestamp(first)})")
    return local


def format_time_of_day(epoch: float) -> str:
    """``10:00:00.250Z``, of a day that is known."""
    return format_timestamp(epoch)[11:]
