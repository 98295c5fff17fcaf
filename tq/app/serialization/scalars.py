"""Types that are carried as one text or number: who writes it, and who reads it again."""

from __future__ import annotations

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

from tq.app.serialization.converters import LeafConverter
from tq.app.serialization.error_text import json_type_name, short_repr
from tq.app.serialization.json_values import ConversionError
from tq.errors import RemoteError


def _require_string(read: Callable[[str], Any]) -> Callable[[Any], Any]:
    def of_text(plain: Any) -> Any:
        if plain.__class__ is not str:
            raise ConversionError(f"must be a string, not {json_type_name(plain)} ({short_repr(plain)})")
        return read(plain)

    return of_text


def _write_date(value: datetime.date) -> str:
    if isinstance(value, datetime.datetime):
        raise ConversionError(f"must be date, not a datetime ({short_repr(value)}). Send its `.date()`")
    return value.isoformat()


def _write_datetime(value: datetime.datetime) -> str:
    """With the offset of that moment, so the hour of a clock change is told from the one before."""
    if value.utcoffset() is None:
        raise ConversionError(f"{value!r} has no time zone. Use a timezone-aware datetime, such as `datetime.now(UTC)`")
    return value.isoformat()


def _read_datetime(text: str) -> datetime.datetime:
    value = datetime.datetime.fromisoformat(text)
    if value.tzinfo is None:
        raise ConversionError(f"{text!r} has no time zone")
    return value


def _write_time(value: datetime.time) -> str:
    """The second of two equal hours begins with a T, which every reader of ISO 8601 skips."""
    if value.tzinfo is not None and value.utcoffset() is None:
        raise ConversionError(
            f"{value!r} has a time zone whose offset depends on the date. Send a datetime, or send the zone's name "
            "separately"
        )
    return ("T" if value.fold else "") + value.isoformat()


def _read_time(text: str) -> datetime.time:
    return datetime.time.fromisoformat(text).replace(fold=int(text.startswith("T")))


def _write_timedelta(value: datetime.timedelta) -> Any:
    """Seconds; in parts where a float is not exact, after some 270 years."""
    seconds = value.total_seconds()
    try:
        if datetime.timedelta(seconds=seconds) == value:
            return seconds
    except OverflowError:  # the longest one, rounded up
        pass
    return {"tq:days": [value.days, value.seconds, value.microseconds]}


def _read_timedelta(plain: Any) -> datetime.timedelta:
    match plain:
        case {"tq:days": [int(days), int(seconds), int(microseconds)]}:
            return datetime.timedelta(days, seconds, microseconds)
    if plain.__class__ not in (int, float):
        raise ConversionError(f"must be a number of seconds, not {json_type_name(plain)} ({short_repr(plain)})")
    return datetime.timedelta(seconds=plain)


def _write_bytes(value: bytes | bytearray) -> str:
    return base64.b64encode(value).decode()


def _read_bytes(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise ConversionError(f"must be base64-encoded bytes: {error}") from error


def _read_decimal(text: str) -> decimal.Decimal:
    try:
        return decimal.Decimal(text)
    except decimal.InvalidOperation as error:
        raise ConversionError(f"{text!r} is not a decimal number") from error


def _write_error(error: RemoteError) -> Any:
    return {"tq:error": [error.type, error.message, error.traceback]}


def _read_error(plain: Any) -> RemoteError:
    match plain:
        case {"tq:error": [str(type), str(message), str(traceback)]}:
            return RemoteError(type, message, traceback)
    raise ConversionError(f"must be a serialized RemoteError, not {json_type_name(plain)} ({short_repr(plain)})")


LEAF_CONVERTERS: Final[dict[Any, LeafConverter]] = {
    RemoteError: LeafConverter(RemoteError, _write_error, _read_error),
    bytes: LeafConverter(bytes, _write_bytes, _require_string(_read_bytes)),
    bytearray: LeafConverter(bytearray, _write_bytes, _require_string(lambda text: bytearray(_read_bytes(text)))),
    datetime.date: LeafConverter(datetime.date, _write_date, _require_string(datetime.date.fromisoformat)),
    datetime.datetime: LeafConverter(datetime.datetime, _write_datetime, _require_string(_read_datetime)),
    datetime.time: LeafConverter(datetime.time, _write_time, _require_string(_read_time)),
    datetime.timedelta: LeafConverter(datetime.timedelta, _write_timedelta, _read_timedelta),
    decimal.Decimal: LeafConverter(decimal.Decimal, str, _require_string(_read_decimal)),
    os.PathLike: LeafConverter(pathlib.PurePath, str, _require_string(pathlib.Path)),
    **{
        kind: LeafConverter(kind, str, _require_string(kind))
        for kind in (
            uuid.UUID, fractions.Fraction, complex,
            pathlib.Path, type(pathlib.Path()), pathlib.PurePath, pathlib.PurePosixPath, pathlib.PureWindowsPath,
            ipaddress.IPv4Address, ipaddress.IPv6Address, ipaddress.IPv4Interface, ipaddress.IPv6Interface,
            ipaddress.IPv4Network, ipaddress.IPv6Network,
        )
    },
}  # fmt: skip
"""By the type that is declared."""
