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

from tq.app.serialization.converters import Leaf
from tq.app.serialization.error_text import json_kind, shown
from tq.app.serialization.json_values import Unfit
from tq.errors import RemoteError


def _text(read: Callable[[str], Any]) -> Callable[[Any], Any]:
    def of_text(plain: Any) -> Any:
        if plain.__class__ is not str:
            raise Unfit(f"must be a string, not {json_kind(plain)} ({shown(plain)})")
        return read(plain)

    return of_text


def _of_date(value: datetime.date) -> str:
    if isinstance(value, datetime.datetime):
        raise Unfit(f"must be date, not a datetime ({shown(value)}). Send its `.date()`")
    return value.isoformat()


def _of_moment(value: datetime.datetime) -> str:
    """With the offset of that moment, so the hour of a clock change is told from the one before."""
    if value.utcoffset() is None:
        raise Unfit(f"{value!r} has no time zone. Use a timezone-aware datetime, such as `datetime.now(UTC)`")
    return value.isoformat()


def _moment(text: str) -> datetime.datetime:
    value = datetime.datetime.fromisoformat(text)
    if value.tzinfo is None:
        raise Unfit(f"{text!r} has no time zone")
    return value


def _of_time(value: datetime.time) -> str:
    """The second of two equal hours begins with a T, which every reader of ISO 8601 skips."""
    if value.tzinfo is not None and value.utcoffset() is None:
        raise Unfit(
            f"{value!r} has a time zone whose offset depends on the date. Send a datetime, or send the zone's name "
            "separately"
        )
    return ("T" if value.fold else "") + value.isoformat()


def _time(text: str) -> datetime.time:
    return datetime.time.fromisoformat(text).replace(fold=int(text.startswith("T")))


def _of_span(value: datetime.timedelta) -> Any:
    """Seconds; in parts where a float is not exact, after some 270 years."""
    seconds = value.total_seconds()
    try:
        if datetime.timedelta(seconds=seconds) == value:
            return seconds
    except OverflowError:  # the longest one, rounded up
        pass
    return {"tq:days": [value.days, value.seconds, value.microseconds]}


def _span(plain: Any) -> datetime.timedelta:
    match plain:
        case {"tq:days": [int(days), int(seconds), int(microseconds)]}:
            return datetime.timedelta(days, seconds, microseconds)
    if plain.__class__ not in (int, float):
        raise Unfit(f"must be a number of seconds, not {json_kind(plain)} ({shown(plain)})")
    return datetime.timedelta(seconds=plain)


def _of_bytes(value: bytes | bytearray) -> str:
    return base64.b64encode(value).decode()


def _bytes(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise Unfit(f"must be base64-encoded bytes: {error}") from error


def _decimal(text: str) -> decimal.Decimal:
    try:
        return decimal.Decimal(text)
    except decimal.InvalidOperation as error:
        raise Unfit(f"{text!r} is not a decimal number") from error


def _of_error(error: RemoteError) -> Any:
    return {"tq:error": [error.type, error.message, error.traceback]}


def _error(plain: Any) -> RemoteError:
    match plain:
        case {"tq:error": [str(type), str(message), str(traceback)]}:
            return RemoteError(type, message, traceback)
    raise Unfit(f"must be a serialized RemoteError, not {json_kind(plain)} ({shown(plain)})")


LEAVES: Final[dict[Any, Leaf]] = {
    RemoteError: Leaf(RemoteError, _of_error, _error),
    bytes: Leaf(bytes, _of_bytes, _text(_bytes)),
    bytearray: Leaf(bytearray, _of_bytes, _text(lambda text: bytearray(_bytes(text)))),
    datetime.date: Leaf(datetime.date, _of_date, _text(datetime.date.fromisoformat)),
    datetime.datetime: Leaf(datetime.datetime, _of_moment, _text(_moment)),
    datetime.time: Leaf(datetime.time, _of_time, _text(_time)),
    datetime.timedelta: Leaf(datetime.timedelta, _of_span, _span),
    decimal.Decimal: Leaf(decimal.Decimal, str, _text(_decimal)),
    os.PathLike: Leaf(pathlib.PurePath, str, _text(pathlib.Path)),
    **{
        kind: Leaf(kind, str, _text(kind))
        for kind in (
            uuid.UUID, fractions.Fraction, complex,
            pathlib.Path, type(pathlib.Path()), pathlib.PurePath, pathlib.PurePosixPath, pathlib.PureWindowsPath,
            ipaddress.IPv4Address, ipaddress.IPv6Address, ipaddress.IPv4Interface, ipaddress.IPv6Interface,
            ipaddress.IPv4Network, ipaddress.IPv6Network,
        )
    },
}  # fmt: skip
"""By the type that is declared."""
