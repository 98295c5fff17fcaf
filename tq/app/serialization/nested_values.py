"""Visits and replaces the values inside collections, dataclasses, attrs classes and Pydantic models."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from tq.app.serialization.library_values import coerce_collection, coerce_dict, coerce_fields
from tq.app.serialization.pydantic_models import is_model
from tq.app.serialization.roundtrip import field_names

COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


def children_of(value: Any) -> Iterable[Any]:
    """Return a collection's items, a mapping's values or an object's field values."""
    if isinstance(value, COLLECTIONS):
        return value
    return (value if isinstance(value, Mapping) else _fields_of(value)).values()


def replace_children(value: Any, replace: Callable[[Any], Any]) -> Any:
    """Return a copy in which ``replace`` is applied to each child, or ``value`` itself if that changes none."""
    if isinstance(value, COLLECTIONS):
        return coerce_collection(value, map(replace, value))
    if isinstance(value, Mapping):
        return coerce_dict(value, value, map(replace, value.values()))
    return coerce_fields(value, {name: replace(item) for name, item in _fields_of(value).items()})


def _fields_of(value: Any) -> dict[str, Any]:
    cls = value.__class__
    if is_model(cls):
        fields = cls.model_fields
        return {name: item for name, item in vars(value).items() if name in fields}
    return {name: getattr(value, name) for name in field_names(cls) or () if hasattr(value, name)}
