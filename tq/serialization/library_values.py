"""Replaces NumPy's and pandas's scalars with equal standard values, without importing either library.

These functions never modify their argument, and return that same object if there is nothing to replace.
"""

import copy
import sys
from collections.abc import Iterable, Mapping, Set
from operator import is_
from typing import Any

from tq.serialization.lossy_containers import find_loss
from tq.serialization.numpy_scalars import from_numpy
from tq.serialization.pydantic_models import is_model


def to_standard(value: Any) -> Any:
    """Replace a scalar, or the scalars at any depth of built-in containers and Pydantic models."""
    if isinstance(value, (list, tuple, set, frozenset)):
        return coerce_collection(value, map(to_standard, value))
    if isinstance(value, dict):
        return coerce_dict(value, map(to_standard, value), map(to_standard, value.values()))
    if is_model(type(value)):
        return coerce_fields(value, to_standard(vars(value)))
    if type(value) is getattr(sys.modules.get("numpy"), "str_", None):
        return str.__str__(value)
    pandas = sys.modules.get("pandas")
    if type(value) is getattr(pandas, "Timestamp", None) and not value.nanosecond:
        return value.to_pydatetime()
    if type(value) is getattr(pandas, "Timedelta", None) and not value.nanoseconds:
        return value.to_pytimedelta()
    return from_numpy(value)


def coerce_collection(original: Any, new_items: Iterable[Any]) -> Any:
    """Return a collection like ``original`` with the new items, unless a set would merge some of them."""
    items = list(new_items)
    if all(map(is_, original, items, strict=False)) or find_loss(original):
        return original
    cls = frozenset if isinstance(original, Set) and not isinstance(original, set) else type(original)
    coerced = getattr(cls, "_make", cls)(items)  # A named tuple is built with `_make`.
    return coerced if len(coerced) == len(original) else original


def coerce_dict(original: Mapping[Any, Any], new_keys: Iterable[Any], new_values: Iterable[Any]) -> Any:
    """Return a dict with the new keys and values, unless it would lose some of the entries."""
    coerced = dict(zip(new_keys, new_values, strict=True))
    is_unchanged = all(map(is_, original, coerced, strict=False)) and all(
        map(is_, original.values(), coerced.values(), strict=False)
    )
    if is_unchanged or len(coerced) != len(original) or find_loss(original):
        return original
    return coerced


def coerce_fields(original: Any, new_fields: Mapping[str, Any]) -> Any:
    """Return a copy of an object, which may be frozen, with the new field values."""
    changed = {name: value for name, value in new_fields.items() if value is not getattr(original, name)}
    if not changed or (coerced := copy.copy(original)) is original:
        return original
    for name, value in changed.items():
        object.__setattr__(coerced, name, value)
    return coerced
