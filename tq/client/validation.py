"""What callers give, judged in their words: the field as they wrote it, its value, and what it must be.

All of it happens on the caller's thread, before anything is sent or queued. Whatever a Python object may be, what comes
out is plain (text that is UTF-8, whole numbers of 64 bits, finite floats, bytes), or InvalidRequest.
"""

from __future__ import annotations

import datetime
import math
from collections.abc import Iterable
from numbers import Integral, Real
from typing import Any

from tq import limits
from tq.errors import InvalidRequest
from tq.model import task_options as options
from tq.model.cbor import INT_MAX, INT_MIN
from tq.protocol.outcomes import replace_surrogates as sound

Moment = datetime.datetime | float
"""An absolute time: an aware datetime, or epoch seconds."""

SECONDS_FORMAT = "a number of seconds"
NOT_UNICODE = "contains an unpaired surrogate, which is not valid Unicode (file names and JSON can have them). Replace it with `text.encode(errors='replace').decode()`"
DEPTH_MAX = 8


def check_text(field: str, value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidRequest.of(field, value, "must be a string")
    if not is_unicode(value):
        raise InvalidRequest.of(field, value, NOT_UNICODE)
    return str(value)


def is_unicode(value: str) -> bool:
    """Whether it can be encoded."""
    if value.isascii():
        return True
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def sanitize_text(field: str, value: Any) -> str:
    """Text that only people read: it is taken as far as it is text."""
    if not isinstance(value, str):
        raise InvalidRequest.of(field, value, "must be a string")
    return replace_surrogates(value)


def replace_surrogates(value: str) -> str:
    """What is no character becomes ``?``."""
    return str(sound(value))


def check_texts(field: str, value: Any) -> list[str]:
    return [check_text(field, item) for item in check_list(field, value, "a list of strings")]


def check_list(field: str, value: Any, what: str) -> list[Any]:
    """Of a list or another iterable, but no text: that one would fall apart into its letters."""
    if isinstance(value, (str, bytes)) or not isinstance(value, Iterable):
        raise InvalidRequest.of(field, value, f"must be {what}")
    return list(value)


def check_pairs(field: str, value: Any, what: str) -> list[tuple[Any, Any]]:
    found = check_list(field, value, what)
    for pair in found:
        if not isinstance(pair, (tuple, list)) or len(pair) != 2:
            raise InvalidRequest.of(field, pair, f"must be {what}")
    return [(first, second) for first, second in found]


def normalize_number(value: Any) -> Any:
    """A number of another kind (NumPy's, a fraction) as one of Python's own; all else as it is."""
    if value.__class__ is int or value.__class__ is float or isinstance(value, bool) or not isinstance(value, Real):
        return value
    try:
        return int(value) if isinstance(value, Integral) else float(value)
    except OverflowError:
        return None


def check_integer(field: str, value: Any, least: int = 0, most: int = (1 << 63) - 1, bound: str | None = None) -> int:
    """bound: what is said of a value beyond."""
    found = normalize_number(value)
    if isinstance(found, bool) or not isinstance(found, int):
        raise InvalidRequest.of(field, value, "must be an integer")
    if not least <= found <= most:
        if bound is None:
            bound = (
                f"must be from {least:,} to {most:,}"
                if most < 1 << 53
                else f"must be at least {least:,} and fit in 64 bits"
            )
        raise InvalidRequest.of(field, value, bound)
    return int(found)


def check_number(field: str, value: Any, most: int) -> float:
    """From 0."""
    found = normalize_number(value)
    if isinstance(found, bool) or not isinstance(found, (int, float)) or not 0 <= found <= most:  # nor NaN
        raise InvalidRequest.of(field, value, f"must be a number from 0 to {most:,}")
    return found


def check_bool(field: str, value: Any) -> bool:
    if not isinstance(value, bool):
        raise InvalidRequest.of(field, value, "must be True or False")
    return value


def to_ms(field: str, seconds: Any, what: str = SECONDS_FORMAT) -> int:
    """Seconds to whole milliseconds, rounded. Raises InvalidRequest for what is not a finite number."""
    found = normalize_number(seconds)
    if isinstance(found, bool) or not isinstance(found, (int, float)) or not abs(found) < 1e300:
        raise InvalidRequest.of(field, seconds, f"must be {what}")
    return round(found * 1000)


def to_bounded_milli(field: str, value: Any, least: int, most: int, what: str = SECONDS_FORMAT) -> int:
    """Thousandths, rounded, and within bounds. Raises InvalidRequest."""
    found = to_ms(field, value, what)
    if not least <= found <= most:
        raise InvalidRequest.of(field, value, f"must be {what} from {least / 1000:g} to {most // 1000:,}")
    return found


def encode_option(field: options.Field, value: Any) -> Any:
    """Of a field that has the same form at every door."""
    match field.form:
        case options.Duration(least_ms, most_ms):
            return to_bounded_milli(field.name, value, least_ms, most_ms)
        case options.Integer(least, most):
            return check_integer(field.name, value, least, most)
        case options.Timestamp():
            return None if value is None else absolute_ms(field.name, value)
        case options.Choice(words) if not isinstance(value, str) or value not in words:
            raise InvalidRequest.of(field.name, value, f"must be one of {', '.join(words)}")
    return check_text(field.name, value)


def duration_ms(field: str, seconds: Any, least_ms: int = 0) -> int:
    """That a broker keeps."""
    return to_bounded_milli(field, seconds, least_ms, limits.DURATION_MS_MAX)


def absolute_ms(field: str, moment: Any) -> int:
    """An aware datetime or epoch seconds to Unix milliseconds. Raises InvalidRequest."""
    what = "a timezone-aware datetime or a Unix timestamp in seconds"
    if isinstance(moment, datetime.datetime):
        if moment.tzinfo is None:
            raise InvalidRequest.of(field, moment, "must have a time zone, for example `datetime.UTC`")
        found = round(moment.timestamp() * 1000)
    else:
        found = to_ms(field, moment, what)
    if not 0 <= found <= limits.TIME_MS_MAX:
        raise InvalidRequest.of(field, moment, f"must be {what} (not milliseconds) between the years 1970 and 10889")
    return found


def as_bytes(field: str, value: Any) -> bytes:
    """Bytes of any bytes-like object. Raises InvalidRequest."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise InvalidRequest.of(field, value, "must be bytes. Convert a string with `.encode()`")


def check_encodable(field: str, value: Any, depth: int = DEPTH_MAX) -> None:
    """Raise InvalidRequest for what has no bytes on the wire, and name the place."""
    if value is None or isinstance(value, (bool, bytes)):
        return
    if isinstance(value, str):
        check_text(field, value)
    elif isinstance(value, int):
        if not INT_MIN <= value <= INT_MAX:
            raise InvalidRequest.of(field, value, "must be an integer that fits in 64 bits")
    elif isinstance(value, float):
        if not math.isfinite(value):
            raise InvalidRequest.of(field, value, "must be a finite number")
    elif not isinstance(value, (list, tuple, dict)):
        raise InvalidRequest.of(
            field, value, f"must be a string, a number, bytes, a list or a dict, not {type(value).__name__}"
        )
    elif depth == 0:
        raise InvalidRequest.of(field, "a value", f"must not be nested deeper than {DEPTH_MAX} lists or dicts")
    elif isinstance(value, dict):
        for key, item in value.items():
            check_encodable(f"{field}.{check_text(f'a key of {field}', key)}", item, depth - 1)
    else:
        for item in value:
            check_encodable(field, item, depth - 1)
