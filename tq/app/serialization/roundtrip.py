"""Whether what comes back is what was sent, and if not, where it differs."""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import uuid
from collections.abc import Callable, Mapping, Set
from functools import lru_cache
from typing import Any, Final

import attrs

from tq.app.serialization.error_text import a, place_of, shown
from tq.app.serialization.json_values import Fault
from tq.app.serialization.pydantic_models import is_model, parts_of_model

_GONE: Final = object()
"""A field that was never set."""


def difference(sent: Any, back: Any) -> Fault | None:
    """The first place where they differ in class or value, or None.

    A list and a tuple are alike here, as are mappings of any class: both sides have what the hint declares.
    """
    if sent is back:
        return None
    kind = sent.__class__
    same = _SAME.get(kind)
    if same is not None and back.__class__ is kind and same(sent) == same(back):
        return None
    if isinstance(sent, (list, tuple)) and isinstance(back, (list, tuple)):
        return _of_items(sent, back)
    if back.__class__ is kind:
        names = _fields(kind)
        if names is not None:
            return _of_fields(names, sent, back)
    if isinstance(sent, Mapping) and isinstance(back, Mapping):
        return _of_entries(sent, back)
    if isinstance(sent, Set) and isinstance(back, Set):
        is_same = set(map(_identity, sent)) == set(map(_identity, back))
        return None if is_same else _changed(sent, back)
    if back.__class__ is not kind:
        is_scalar = isinstance(sent, (str, int, float)) and not isinstance(sent, enum.Enum)
        if is_scalar and isinstance(back, (str, int, float)) and sent == back:
            return None
        return Fault("", f"{a(kind)} would be deserialized as {a(back.__class__)}. Declare its actual type")
    if is_model(kind):
        return difference(parts_of_model(sent), parts_of_model(back))
    return None if _identity(sent) == _identity(back) else _changed(sent, back)


def _changed(sent: Any, back: Any) -> Fault:
    if shown(sent) == shown(back):  # a secret of Pydantic, which writes stars, or an object that equals only itself
        return Fault("", f"{shown(sent)} would be deserialized as a value that is not equal to it")
    return Fault("", f"{shown(sent)} would be deserialized as {shown(back)}")


_SAME: Final[dict[type, Callable[[Any], Any]]] = {
    str: str, int: int, bool: bool, uuid.UUID: str, datetime.date: str,
    datetime.datetime: datetime.datetime.isoformat, decimal.Decimal: str,
}  # fmt: skip
"""Class -> what two values have in common only if they are the same; of those that are met often."""


def _identity(value: Any) -> Any:
    """What two values have in common only if they are the same. Moments of a clock change are equal to none of another
    zone, a NaN not to itself; 1, 1.0 and True are equal."""
    match value:
        case datetime.datetime():
            return datetime.datetime, value.isoformat()
        case datetime.time():
            return datetime.time, value.isoformat(), value.fold
        case decimal.Decimal():
            return decimal.Decimal, value.as_tuple()
        case float() | complex():
            return value.__class__, repr(value)
        case tuple():
            return value.__class__, tuple(map(_identity, value))
        case frozenset():
            return frozenset, frozenset(map(_identity, value))
        case _:
            return value.__class__, value


def _of_fields(names: list[str], sent: Any, back: Any) -> Fault | None:
    for name in names:
        fault = difference(getattr(sent, name, _GONE), getattr(back, name, _GONE))
        if fault is not None:
            return Fault(f".{name}{fault.place}", fault.why)
    return None


def _of_items(sent: list[Any] | tuple[Any, ...], back: list[Any] | tuple[Any, ...]) -> Fault | None:
    if len(sent) != len(back):
        return Fault("", f"{len(sent)} items would be deserialized as {len(back)}")
    for number, (item, other) in enumerate(zip(sent, back, strict=True)):
        fault = difference(item, other)
        if fault is not None:
            return Fault(f"[{number}]{fault.place}", fault.why)
    return None


def _of_entries(sent: Mapping[Any, Any], back: Mapping[Any, Any]) -> Fault | None:
    """In their order, which is kept."""
    if len(sent) != len(back):
        return Fault("", f"{len(sent)} entries would be deserialized as {len(back)}")
    for (key, item), (other_key, other) in zip(sent.items(), back.items(), strict=True):
        if difference(key, other_key) is not None:
            return Fault("", f"the key {shown(key)} would change when it is deserialized")
        fault = difference(item, other)
        if fault is not None:
            return Fault(f"{place_of(key)}{fault.place}", fault.why)
    return None


@lru_cache(maxsize=1_000)
def _fields(kind: type) -> list[str] | None:
    """Of a dataclass or an attrs class."""
    if attrs.has(kind):
        return [field.name for field in attrs.fields(kind)]
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return None
