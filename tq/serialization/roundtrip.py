"""Compares a value with its deserialized copy, and locates the first difference."""

import dataclasses
import datetime
import decimal
import enum
import uuid
from collections.abc import Callable, Mapping, Set
from functools import lru_cache
from operator import is_
from typing import Any, Final

import attrs

from tq.errors import RemoteError
from tq.serialization.error_text import describe_namesake, format_location, short_repr, with_article
from tq.serialization.json_values import Problem
from tq.serialization.library_advice import library_advice
from tq.serialization.numpy_scalars import from_array, from_numpy
from tq.serialization.pydantic_models import is_model, model_contents

_MISSING = sentinel("_MISSING")
"""Stands for a field that was never set."""


class ErrorStandIn:
    """Marks the exception classes that tq creates for stored step errors."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        """Hide the subclass from the hooks of the later bases, which may register it in place of the user's class."""


def is_remote_stand_in(value: Any) -> bool:
    """Return whether a value replaces an error whose class is missing. It is serialized as a plain ``RemoteError``."""
    return isinstance(value, ErrorStandIn) and isinstance(value, RemoteError)


def find_difference(original: Any, restored: Any) -> Problem | None:
    """Return the first difference in class or value, or None if there is none.

    Lists and tuples count as equal, and so do all mapping classes, because the type hint decides which one is built.
    """
    if original is restored:
        return None
    cls = original.__class__
    # Fast path: common classes, such as strings and dates, have a key function that proves two values identical.
    fast_key = _FAST_COMPARISON_KEYS.get(cls)
    if fast_key is not None and restored.__class__ is cls and fast_key(original) == fast_key(restored):
        return None
    if isinstance(original, (list, tuple)) and isinstance(restored, (list, tuple)):
        return _compare_items(original, restored)
    if restored.__class__ is cls:
        names = field_names(cls)
        if names is not None:  # A dataclass or attrs class.
            return _compare_fields(names, original, restored)
    if isinstance(original, Mapping) and isinstance(restored, Mapping):
        return _compare_entries(original, restored)
    if isinstance(original, Set) and isinstance(restored, Set):
        is_same = set(map(_comparison_key, original)) == set(map(_comparison_key, restored))
        return None if is_same else _describe_change(original, restored)
    if restored.__class__ is not cls:
        if is_remote_stand_in(original) and original == restored:
            return None
        if (items := from_array(original)) is not original:
            return find_difference(items, restored)
        original = from_numpy(original)
        # An equal string or number may change its class, as when a `str` subclass comes back as a plain `str`.
        is_scalar = isinstance(original, (str, int, float)) and not isinstance(original, enum.Enum)
        if is_scalar and isinstance(restored, (str, int, float)) and original == restored:
            return None
        # freezegun replaces `date` and `datetime` with classes that are interchangeable with the real ones.
        if isinstance(restored, datetime.date) and isinstance(original, type(restored)) and isinstance(restored, cls):
            return None if original.isoformat() == restored.isoformat() else _describe_change(original, restored)
        return _describe_class_change(cls, restored.__class__)
    if is_model(cls):  # A Pydantic model is compared by its fields and private attributes.
        return find_difference(model_contents(original), model_contents(restored))
    return None if _comparison_key(original) == _comparison_key(restored) else _describe_change(original, restored)


def _describe_class_change(cls: type, restored_class: type) -> Problem:
    if cls.__name__ == restored_class.__name__:
        return Problem("", describe_namesake(restored_class, cls))
    can_be_declared = is_model(cls) or field_names(cls) is not None or issubclass(cls, enum.Enum)
    restored_name = with_article(restored_class)
    advice = library_advice(cls) or ("Declare its actual type" if can_be_declared else f"Convert it to {restored_name}")
    return Problem("", f"{with_article(cls)} would be deserialized as {restored_name}. {advice}")


def _describe_change(original: Any, restored: Any) -> Problem:
    if short_repr(original) == short_repr(
        restored
    ):  # This is a masked Pydantic secret, or an object that equals only itself.
        return Problem("", f"{short_repr(original)} would be deserialized as a value that is not equal to it")
    return Problem("", f"{short_repr(original)} would be deserialized as {short_repr(restored)}")


_FAST_COMPARISON_KEYS: Final[dict[type, Callable[[Any], Any]]] = {
    str: str,
    int: int,
    bool: bool,
    uuid.UUID: str,
    datetime.date: str,
    datetime.datetime: datetime.datetime.isoformat,
    decimal.Decimal: str,
}
"""For common classes, a function whose results are equal only if the values are identical."""


def _comparison_key(value: Any) -> Any:
    """Return a key that is equal only for identical values.

    ``==`` is not suitable. ``1``, ``1.0`` and ``True`` are equal, NaN differs from itself, and a time during a daylight
    saving change differs from every time in another zone.
    """
    match value := from_numpy(value):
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


def _compare_fields(names: list[str], original: Any, restored: Any) -> Problem | None:
    for name in names:
        value, restored_value = getattr(original, name, _MISSING), getattr(restored, name, _MISSING)
        if value is not restored_value and (problem := find_difference(value, restored_value)) is not None:
            return Problem(f".{name}{problem.location}", problem.reason)
    return None


def _compare_items(original: list[Any] | tuple[Any, ...], restored: list[Any] | tuple[Any, ...]) -> Problem | None:
    if len(original) != len(restored):
        return Problem("", f"{len(original)} items would be deserialized as {len(restored)}")
    if all(map(is_, original, restored, strict=False)):
        return None
    for index, (item, restored_item) in enumerate(zip(original, restored, strict=True)):
        problem = find_difference(item, restored_item)
        if problem is not None:
            return Problem(f"[{index}]{problem.location}", problem.reason)
    return None


def _compare_entries(original: Mapping[Any, Any], restored: Mapping[Any, Any]) -> Problem | None:
    """Compare two mappings entry by entry, which also checks that their order is preserved."""
    if len(original) != len(restored):
        advice = "If a key is repeated, send a dict with a list of values for each key"
        return Problem("", f"{len(original)} entries would be deserialized as {len(restored)}. {advice}")
    if all(map(is_, original, restored, strict=False)) and all(
        map(is_, original.values(), restored.values(), strict=False)
    ):
        return None
    for (key, item), (restored_key, restored_item) in zip(original.items(), restored.items(), strict=True):
        if find_difference(key, restored_key) is not None:
            return Problem("", f"the key {short_repr(key)} would change when it is deserialized")
        problem = find_difference(item, restored_item)
        if problem is not None:
            return Problem(f"{format_location(key)}{problem.location}", problem.reason)
    return None


@lru_cache(maxsize=1_000)
def field_names(cls: type) -> list[str] | None:
    """Return the field names of a dataclass or attrs class, or None for any other class."""
    if attrs.has(cls):
        return [field.name for field in attrs.fields(cls)]
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    return None
