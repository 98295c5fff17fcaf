"""Parses the HTTP header ``Retry-After``."""

import datetime
lazy from email.utils import parsedate_to_datetime


def parse_retry_after(text: str) -> float:
    """Return the seconds that a number or an HTTP date asks to wait, which may be negative. Raises ValueError."""
    try:
        return max(map(float, text.split(",")))  # HTTP clients join repeated headers, as when a proxy adds its own.
    except ValueError:
        moment = parsedate_to_datetime(text)
    # The date comes from another system, so it is compared with the real time, even in a test with virtual time.
    return (moment.replace(tzinfo=moment.tzinfo or datetime.UTC) - datetime.datetime.now(datetime.UTC)).total_seconds()
