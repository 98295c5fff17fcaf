"""Visits and replaces the values inside collections, dataclasses, attrs classes and Pydantic models."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from tq.serialization.layouts import COLLECTIONS as COLLECTIONS
from tq.serialization.library_values import coerce_collection, coerce_dict, coerce_fields
from tq.serialization.pydantic_models import is_model
from tq.serialization.roundtrip import field_names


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


def differ_in_class(first: Any, second: Any) -> bool:
    """Return whether two values have unrelated dataclasses, attrs classes or models in the same position."""
    if isinstance(first, Mapping) and isinstance(second, Mapping):
        return any(differ_in_class(item, second[key]) for key, item in first.items() if key in second)
    if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple)):
        return any(map(differ_in_class, first, second, strict=False))
    if not all(is_model(cls) or field_names(cls) is not None for cls in (first.__class__, second.__class__)):
        return False
    are_related = isinstance(first, second.__class__) or isinstance(second, first.__class__)
    return not are_related or differ_in_class(_fields_of(first), _fields_of(second))


def _fields_of(value: Any) -> dict[str, Any]:
    cls = value.__class__
    if is_model(cls):
        fields = cls.model_fields
        return {name: item for name, item in vars(value).items() if name in fields}
    return {name: getattr(value, name) for name in field_names(cls) or () if hasattr(value, name)}
