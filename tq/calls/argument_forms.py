"""Two forms of a step's serialized arguments that stay the same when their classes change.

The first omits the fields that equal their defaults, so that a class can gain fields.
"""

import dataclasses
from collections.abc import Mapping
from functools import lru_cache
from itertools import chain
from typing import Any, Final

import attrs

from tq.serialization.numpy_scalars import from_numpy
from tq.serialization.tags import TAG_PREFIX, is_name_of, tagged_member

_NO_DEFAULT = sentinel("_NO_DEFAULT")
_PURE_FACTORIES: Final = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool)
"""The default factories that are called. Others may have side effects, or return a new value each time."""
_FLAT_TYPES: Final = frozenset({str, int, float, bool, set, frozenset})
"""Common types whose JSON has no fields to remove."""
_PLAIN_CONTAINERS: Final = frozenset({list, tuple, dict})


def without_default_fields(value: Any, data: Any) -> Any:
    """Return ``data``, the JSON form of ``value``, without the fields that equal their defaults, at any depth.

    Both forms are traversed together, because only the original objects know their fields' defaults.
    """
    if isinstance(data, list):
        if isinstance(value, (list, tuple)) and len(value) == len(data):
            return list(map(without_default_fields, value, data, strict=False))
        return data
    if not isinstance(data, dict):
        return data
    if isinstance(value, Mapping):
        # JSON keys are strings, and an enum key is serialized as its value.
        values = {str(getattr(key, "value", key)): item for key, item in value.items()}
        return {key: without_default_fields(values.get(key), item) for key, item in data.items()}
    fields = fields_of(type(value))  # type: ignore[arg-type]
    reduced = {}
    for key, item in data.items():
        attribute, default = fields.get(key, ("", _NO_DEFAULT))
        field_value = getattr(value, attribute, None)
        if type(field_value) in _FLAT_TYPES:
            if type(field_value) is not type(default) or field_value != default:
                reduced[key] = item
            continue
        field_value = from_numpy(field_value)
        # `==` does not always return a bool. For example, NumPy arrays return an array.
        if type(field_value) is not type(default) or (field_value == default) is not True:
            reduced[key] = without_default_fields(field_value, item)
    return reduced


def may_have_fields(value: Any) -> bool:
    """Return False only if no part of a serializable value has fields, so that its JSON need not be traversed."""
    level = [value]
    while level:
        classes = set(map(type, level))
        if any(fields_of(cls) or issubclass(cls, (list, tuple, Mapping)) for cls in classes - _PLAIN_CONTAINERS):
            return True
        if classes.isdisjoint(_PLAIN_CONTAINERS):
            break
        parts = [each.values() if type(each) is dict else each for each in level if type(each) in _PLAIN_CONTAINERS]
        level = list(chain.from_iterable(parts))
    return False


@lru_cache(maxsize=1024)
def fields_of(cls: Any) -> dict[str, tuple[str, Any]]:
    """Return ``{serialized name: (attribute name, default)}`` for the fields of a class.

    Dataclasses, attrs classes, Pydantic models and named tuples are supported. A field with an alias is listed under
    each of its names.
    """
    if dataclasses.is_dataclass(cls):
        return {
            field.name: (field.name, _default(field.default, field.default_factory))
            for field in dataclasses.fields(cls)
        }
    if attrs.has(cls):
        return {
            key: (field.name, _default(field.default, getattr(field.default, "factory", None)))
            for field in attrs.fields(cls)
            for key in (field.alias, field.name)
        }
    if isinstance(model_fields := getattr(cls, "model_fields", None), dict):  # A Pydantic model.
        return {
            key: (name, _default(field.default, field.default_factory))
            for name, field in model_fields.items()
            for key in (field.serialization_alias or name, field.alias or name, name)
        }
    defaults = getattr(cls, "_field_defaults", {})  # A named tuple.
    return {name: (name, defaults.get(name, _NO_DEFAULT)) for name in getattr(cls, "_fields", ())}


def _default(default: Any, factory: Any) -> Any:
    """Return a field's default value, given its declared ``default`` and its default ``factory``.

    Without a usable default, the result is the class library's marker for a missing default, which equals no value.
    """
    return factory() if factory in _PURE_FACTORIES else default


# ---- Unions ------------------------------------------------------------------------------------------
# The form of a step's arguments that does not depend on the members of their unions.
#
# A value is tagged only if an earlier member of its union would accept it, so inserting a member changes the main key.
# In this form, every instance of a class has its tag.


def with_class_names(value: Any, data: Any) -> Any:
    """Return ``data``, the JSON form of ``value``, in which every object is tagged with the name of its class."""
    if isinstance(data, list) and isinstance(value, (list, tuple)) and len(value) == len(data):
        return list(map(with_class_names, value, data, strict=False))
    if not isinstance(data, dict):
        return data
    if isinstance(value, Mapping):
        values = {str(getattr(key, "value", key)): item for key, item in value.items()}
        return {key: with_class_names(values.get(key), item) for key, item in data.items()}
    cls: Any = type(value)
    if not (fields := fields_of(cls)):
        return data
    if (member := tagged_member(data)) is not None and is_name_of(member, cls.__name__):
        return with_class_names(value, data[TAG_PREFIX + member])
    values = {key: getattr(value, fields[key][0], None) for key in data if key in fields}
    return {TAG_PREFIX + cls.__name__: with_class_names(values, data)}
