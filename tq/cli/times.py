"""Parses durations (``10m``, ``1 h 30 min``) and ISO 8601 timestamps. Every time that tq prints can be parsed."""

import datetime
import re
from typing import Final

import typer

from tq.cli.console import print_message
from tq.util.units import describe_ambiguity, format_age, format_duration, format_timestamp, parse_seconds

__all__ = [
    "add_time_zone",
    "clarify_minutes",
    "format_age",
    "format_duration",
    "format_time_of_day",
    "format_timestamp",
    "parse_duration",
    "parse_future_time",
    "parse_past_time",
]

EPOCH_MIN: Final = 1e9
"""Plain numbers from this value up are Unix timestamps, as in JSON output. Smaller ones are durations."""
EPOCH_MS_MIN: Final = 1e12
"""Plain numbers from this value up are Unix timestamps in milliseconds, as in JavaScript."""
EPOCH_MS_MAX: Final = 1e14
DURATION_HINT: Final = 'Use a number of seconds, or a value such as "90s", "10m", "1h30m" or "2d"'
PAST_HINT: Final = 'Use a duration before now, such as "10m" or "2h", or a timestamp such as "2026-11-26T10:00:00Z"'
FUTURE_HINT: Final = 'Use a duration from now, such as "10m", or a timestamp such as "2026-11-26T10:00:00Z"'
_RELATIVE_WORDS: Final = re.compile(r"^\s*in\s+|\s+ago\s*$")
_COMPACT_DATE: Final = re.compile(r"20\d{6}")
"""A date such as ``20261126``, which must not be read as a number of seconds."""


def parse_duration(option: str, text: str | None) -> float | None:
    """Parse a duration into seconds, passing None through. Raises ``BadParameter`` for ``option``."""
    if text is None:
        return None
    seconds = parse_seconds(text)
    if seconds is None:
        raise typer.BadParameter(f"{text!r} is not a duration. {DURATION_HINT}", param_hint=option)
    clarify_minutes(option, text)
    return seconds


def clarify_minutes(option: str, text: str) -> str:
    """Convert a duration with a capital M to lower case, and warn the user. Return other text unchanged."""
    warning = describe_ambiguity(_RELATIVE_WORDS.sub("", text))
    if warning is None:
        return text
    print_message(f"{option} {warning}")
    return text.lower()


def parse_past_time(option: str, text: str | None, now: float) -> float | None:
    """Parse a timestamp, or a duration before ``now``, into a Unix time. Raises ``BadParameter`` for ``option``."""
    if text is None:
        return None
    duration_text = re.sub(r"\s+ago\s*$", "", text)
    return _parse_time(option, text, duration_text, now, PAST_HINT, is_past=True)


def parse_future_time(option: str, text: str | None, now: float) -> float | None:
    """Parse a timestamp, or a duration after ``now``, into a Unix time. Raises ``BadParameter`` for ``option``."""
    if text is None:
        return None
    # Remove a leading "in", as in "in 5m".
    duration_text = re.sub(r"^\s*in\s+", "", text)
    return _parse_time(option, text, duration_text, now, FUTURE_HINT, is_past=False)


def _parse_time(option: str, text: str, duration_text: str, now: float, hint: str, *, is_past: bool) -> float:
    """Parse a relative time, a Unix timestamp or an ISO 8601 timestamp, and return a Unix time in seconds.

    ``duration_text`` is ``text`` without a surrounding "in" or "ago". A duration counts back from ``now`` if
    ``is_past`` is set, and forward otherwise.

    Raises ``BadParameter`` for ``option``, with ``hint`` as advice.
    """
    # A date without separators, such as 20261126, must not be read as a number of seconds.
    number = None if _COMPACT_DATE.fullmatch(text.strip()) else parse_seconds(duration_text)
    # A small number is a duration relative to now.
    if number is not None and number < EPOCH_MIN:
        clarify_minutes(option, text)
        return now - number if is_past else now + number
    # A larger number is a Unix timestamp, and its size shows whether it is in seconds or milliseconds.
    if number is not None and number < EPOCH_MS_MAX:
        return number / 1000 if number >= EPOCH_MS_MIN else number
    try:
        return datetime.datetime.fromisoformat(add_time_zone(option, text).strip()).timestamp()
    except ValueError, OverflowError:
        raise typer.BadParameter(f"{text!r} is not a time. {hint}", param_hint=option) from None


def add_time_zone(option: str, text: str) -> str:
    """Add the local UTC offset to a timestamp that has none, and tell the user. Return other text unchanged.

    Raises ``BadParameter`` if a daylight saving time change makes the timestamp ambiguous or nonexistent.
    """
    try:
        parsed = datetime.datetime.fromisoformat(text.strip())
        if parsed.tzinfo is not None:
            return text
        # Around a daylight saving time change, ``fold`` selects between two readings of a local time. They are equal at
        # all other times.
        first, second = parsed.timestamp(), parsed.replace(fold=1).timestamp()
        local = parsed.astimezone().isoformat()
    except ValueError, OverflowError, OSError:  # Windows raises OSError for a time before 1970.
        return text
    if first != second:
        raise typer.BadParameter(
            f"{text!r} is ambiguous because of a daylight saving time change. Add a UTC offset, as in {local!r}",
            param_hint=option,
        )
    print_message(f"{option} {text.strip()} has no time zone and is read as local time ({format_timestamp(first)})")
    return local


def format_time_of_day(epoch: float) -> str:
    """Format a Unix time without its date, such as ``10:00:00.250Z``."""
    return format_timestamp(epoch)[11:]
