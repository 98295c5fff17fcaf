"""Parses durations and sizes as people type them."""

import math
import re
from typing import Final

from tq.util.time_format import format_duration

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
