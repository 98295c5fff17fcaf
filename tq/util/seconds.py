"""Durations in the public interface, which are a number of seconds or a ``timedelta``."""

from datetime import timedelta

type Seconds = float | timedelta


def as_seconds(duration: Seconds) -> float:
    """Convert a ``timedelta``. Any other value is returned as it is, and is validated where it is used."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def as_optional_seconds(duration: Seconds | None) -> float | None:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration
