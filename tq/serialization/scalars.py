"""Converters for standard types that are written as a single string or number, such as dates, UUIDs and paths."""

import base64
import datetime
import decimal
import fractions
import ipaddress
import os
import pathlib
import uuid
from collections.abc import Callable
from typing import Any, Final

from tq.errors import RemoteError
from tq.serialization import tags
from tq.serialization.converters import LeafConverter
from tq.serialization.error_text import json_type_name, short_repr
from tq.serialization.json_values import ConversionError
from tq.serialization.library_advice import library_advice
from tq.serialization.number_digits import find_digits


def _require_string(read: Callable[[str], Any]) -> Callable[[Any], Any]:
    def read_string(data: Any) -> Any:
        if data.__class__ is not str:
            raise ConversionError(f"must be a string, not {json_type_name(data)} ({short_repr(data)})")
        return read(data)

    return read_string


def _write_date(value: datetime.date) -> str:
    """Format a date in ISO 8601. A ``datetime`` is also a ``date``, but is rejected because its time would be lost."""
    if isinstance(value, datetime.datetime):
        raise ConversionError(f"must be date, not a datetime ({short_repr(value)}). Send its `.date()`")
    return value.isoformat()


def _write_datetime(value: datetime.datetime) -> str:
    """Format a datetime with its UTC offset, which distinguishes the two occurrences of an hour at the end of DST."""
    if value != value and (advice := library_advice(type(value))):  # pandas's NaT is a `datetime`.
        raise ConversionError(f"JSON cannot represent {value!r}. {advice}")
    if value.utcoffset() is None:
        raise ConversionError(f"{value!r} has no time zone. Use a timezone-aware datetime, such as `datetime.now(UTC)`")
    return value.isoformat()


def _read_datetime(text: str) -> datetime.datetime:
    value = datetime.datetime.fromisoformat(text)
    if value.tzinfo is None:
        raise ConversionError(f"{text!r} has no time zone")
    return value


def _write_time(value: datetime.time) -> str:
    """Format a time in ISO 8601. ``fold=1`` is marked by the optional leading ``T``, which other parsers ignore."""
    if value.tzinfo is not None and value.utcoffset() is None:
        raise ConversionError(
            f"{value!r} has a time zone whose offset depends on the date. Send a datetime, or send the zone's name "
            "separately"
        )
    return ("T" if value.fold else "") + value.isoformat()


def _read_time(text: str) -> datetime.time:
    """Parse an ISO 8601 time. A leading ``T`` is tq's marker for ``fold=1``, the repeated hour at the end of DST."""
    return datetime.time.fromisoformat(text).replace(fold=int(text.startswith("T")))


def _write_timedelta(value: datetime.timedelta) -> Any:
    """Write a duration as seconds, or as its components if a float would lose precision (from about 270 years)."""
    seconds = value.total_seconds()
    try:
        if datetime.timedelta(seconds=seconds) == value:
            return seconds
    except OverflowError:  # The maximum timedelta rounds up beyond its range.
        pass
    return {tags.DAYS_TAG: [value.days, value.seconds, value.microseconds]}


def _read_timedelta(data: Any) -> datetime.timedelta:
    match data:
        case {tags.DAYS_TAG: [int(days), int(seconds), int(microseconds)]}:
            return datetime.timedelta(days, seconds, microseconds)
    if data.__class__ not in (int, float):
        raise ConversionError(f"must be a number of seconds, not {json_type_name(data)} ({short_repr(data)})")
    return datetime.timedelta(seconds=data)


def _write_bytes(value: bytes | bytearray) -> str:
    return base64.b64encode(value).decode()


def _read_bytes(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise ConversionError(f"must be base64-encoded bytes: {error}") from error


def _read_decimal(data: Any) -> decimal.Decimal:
    text = data if data.__class__ is str else find_digits(data)
    if text is None:
        raise ConversionError(f"must be a string, not {json_type_name(data)} ({short_repr(data)})")
    try:
        return decimal.Decimal(text)
    except decimal.InvalidOperation as error:
        raise ConversionError(f"{text!r} is not a decimal number") from error


def _write_error(error: RemoteError) -> Any:
    """Write a failed task's error as a JSON object. The key ``tq:error`` distinguishes it from an ordinary result."""
    return {tags.ERROR_TAG: [error.type, error.message, error.traceback]}


def _read_error(data: Any) -> RemoteError:
    match data:
        case {tags.ERROR_TAG: [str(type), str(message), str(traceback)]}:
            return RemoteError(type, message, traceback)
    raise ConversionError(f"must be a serialized RemoteError, not {json_type_name(data)} ({short_repr(data)})")


LEAF_CONVERTERS: Final[dict[Any, LeafConverter]] = {
    RemoteError: LeafConverter(RemoteError, _write_error, _read_error),
    bytes: LeafConverter(bytes, _write_bytes, _require_string(_read_bytes)),
    bytearray: LeafConverter(bytearray, _write_bytes, _require_string(lambda text: bytearray(_read_bytes(text)))),
    datetime.date: LeafConverter(datetime.date, _write_date, _require_string(datetime.date.fromisoformat)),
    datetime.datetime: LeafConverter(datetime.datetime, _write_datetime, _require_string(_read_datetime)),
    datetime.time: LeafConverter(datetime.time, _write_time, _require_string(_read_time)),
    datetime.timedelta: LeafConverter(datetime.timedelta, _write_timedelta, _read_timedelta),
    decimal.Decimal: LeafConverter(decimal.Decimal, str, _read_decimal),
    os.PathLike: LeafConverter(pathlib.PurePath, str, _require_string(pathlib.Path)),
    **{
        cls: LeafConverter(cls, str, _require_string(cls))
        for cls in (
            uuid.UUID,
            fractions.Fraction,
            complex,
            pathlib.Path,
            type(pathlib.Path()),
            pathlib.PurePath,
            pathlib.PurePosixPath,
            pathlib.PureWindowsPath,
            ipaddress.IPv4Address,
            ipaddress.IPv6Address,
            ipaddress.IPv4Interface,
            ipaddress.IPv6Interface,
            ipaddress.IPv4Network,
            ipaddress.IPv6Network,
        )
    },
}
"""The converters by declared type."""
