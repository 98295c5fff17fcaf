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

from tq.app.serialization.error_text import format_location, short_repr, with_article
from tq.app.serialization.json_values import Problem
from tq.app.serialization.pydantic_models import is_model, model_contents

_MISSING: Final = object()
"""A field that was never set."""


def find_difference(sent: Any, back: Any) -> Problem | None:
    """The first place where they differ in class or value, or None.

    A list and a tuple are alike here, as are mappings of any class: both sides have what the hint declares.
    """
    if sent is back:
        return None
    kind = sent.__class__
    same = _FAST_COMPARISON_KEYS.get(kind)
    if same is not None and back.__class__ is kind and same(sent) == same(back):
        return None
    if isinstance(sent, (list, tuple)) and isinstance(back, (list, tuple)):
        return _compare_items(sent, back)
    if back.__class__ is kind:
        names = _field_names(kind)
        if names is not None:
            return _compare_fields(names, sent, back)
    if isinstance(sent, Mapping) and isinstance(back, Mapping):
        return _compare_entries(sent, back)
    if isinstance(sent, Set) and isinstance(back, Set):
        is_same = set(map(_comparison_key, sent)) == set(map(_comparison_key, back))
        return None if is_same else _describe_change(sent, back)
    if back.__class__ is not kind:
        is_scalar = isinstance(sent, (str, int, float)) and not isinstance(sent, enum.Enum)
        if is_scalar and isinstance(back, (str, int, float)) and sent == back:
            return None
        return Problem(
            "", f"{with_article(kind)} would be deserialized as {with_article(back.__class__)}. Declare its actual type"
        )
    if is_model(kind):
        return find_difference(model_contents(sent), model_contents(back))
    return None if _comparison_key(sent) == _comparison_key(back) else _describe_change(sent, back)


def _describe_change(sent: Any, back: Any) -> Problem:
    if short_repr(sent) == short_repr(
        back
    ):  # a secret of Pydantic, which writes stars, or an object that equals only itself
        return Problem("", f"{short_repr(sent)} would be deserialized as a value that is not equal to it")
    return Problem("", f"{short_repr(sent)} would be deserialized as {short_repr(back)}")


_FAST_COMPARISON_KEYS: Final[dict[type, Callable[[Any], Any]]] = {
    str: str, int: int, bool: bool, uuid.UUID: str, datetime.date: str,
    datetime.datetime: datetime.datetime.isoformat, decimal.Decimal: str,
}  # fmt: skip
"""Class -> what two values have in common only if they are the same; of those that are met often."""


def _comparison_key(value: Any) -> Any:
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
            return value.__class__, tuple(map(_comparison_key, value))
        case frozenset():
            return frozenset, frozenset(map(_comparison_key, value))
        case _:
            return value.__class__, value


def _compare_fields(names: list[str], sent: Any, back: Any) -> Problem | None:
    for name in names:
        fault = find_difference(getattr(sent, name, _MISSING), getattr(back, name, _MISSING))
        if fault is not None:
            return Problem(f".{name}{fault.location}", fault.reason)
    return None


def _compare_items(sent: list[Any] | tuple[Any, ...], back: list[Any] | tuple[Any, ...]) -> Problem | None:
    if len(sent) != len(back):
        return Problem("", f"{len(sent)} items would be deserialized as {len(back)}")
    for number, (item, other) in enumerate(zip(sent, back, strict=True)):
        fault = find_difference(item, other)
        if fault is not None:
            return Problem(f"[{number}]{fault.location}", fault.reason)
    return None


def _compare_entries(sent: Mapping[Any, Any], back: Mapping[Any, Any]) -> Problem | None:
    """In their order, which is kept."""
    if len(sent) != len(back):
        return Problem("", f"{len(sent)} entries would be deserialized as {len(back)}")
    for (key, item), (other_key, other) in zip(sent.items(), back.items(), strict=True):
        if find_difference(key, other_key) is not None:
            return Problem("", f"the key {short_repr(key)} would change when it is deserialized")
        fault = find_difference(item, other)
        if fault is not None:
            return Problem(f"{format_location(key)}{fault.location}", fault.reason)
    return None


@lru_cache(maxsize=1_000)
def _field_names(kind: type) -> list[str] | None:
    """Of a dataclass or an attrs class."""
    if attrs.has(kind):
        return [field.name for field in attrs.fields(kind)]
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return None
