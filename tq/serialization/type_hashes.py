"""Hashes the structure of a task's result type, so that two releases can tell whether they return the same type."""

import enum
from hashlib import blake2b
from typing import Annotated, Any, Final, Literal, TypeAliasType, Union, get_args, get_origin

from tq.model.result_hashes import HASH_CHARS
from tq.serialization.json_values import ConversionError
from tq.serialization.resolve_field_types import field_types

_CLASSES_MAX: Final = 200  # A recursive generic class can expand without end.
_FIELD_MARKS: Final = ("__dataclass_fields__", "__attrs_attrs__", "__required_keys__", "_fields", "__struct_fields__")


def hash_result_type(task_type: str, hint: Any) -> str:
    """Return a hash that is the same in every process, and survives renaming or moving a class that has fields."""
    return blake2b(repr((task_type, _describe(hint, []))).encode(), digest_size=HASH_CHARS // 2).hexdigest()


def _describe(hint: Any, seen: list[Any]) -> Any:
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return _describe(arguments[0], seen)
    if origin is Literal:
        return sorted(map(repr, arguments))
    if origin is Union:  # A stored member of a union can be tagged with its class's name.
        return [(getattr(each, "__name__", ""), _describe(each, seen)) for each in arguments]
    if origin is not None:
        return _describe(origin, seen), [_describe(each, seen) for each in arguments]
    if hasattr(hint, "__supertype__"):
        return _describe(hint.__supertype__, seen)
    if not isinstance(hint, type | TypeAliasType):
        return type(hint).__name__
    if isinstance(hint, type) and issubclass(hint, enum.Enum):
        return sorted([(name, _describe_value(member.value)) for name, member in hint.__members__.items()])
    if hint in seen or len(seen) == _CLASSES_MAX:
        return [*seen, hint].index(hint)
    if not (fields := _find_fields(hint)):
        return hint.__name__
    seen.append(hint)
    described = [(name, _describe(fields[name], seen)) for name in fields]
    return described[0][1] if isinstance(hint, TypeAliasType) else described


def _describe_value(value: Any) -> str:
    """Return the text of an enum's value. That of another object can contain its address."""
    return repr(value) if isinstance(value, str | int | float) else type(value).__name__


def _find_fields(hint: Any) -> dict[str, Any]:
    """Return the types of the fields by their stored names, in an order that matters only for a tuple."""
    try:
        if isinstance(hint, TypeAliasType):
            return {"": hint.__value__}
        if hasattr(hint, "__pydantic_fields__"):
            fields = {each.alias or name: each.annotation for name, each in hint.__pydantic_fields__.items()}
        else:
            fields = field_types(hint) if any(hasattr(hint, name) for name in _FIELD_MARKS) else {}
    except ConversionError, NameError, AttributeError, TypeError:  # A custom codec allows invalid annotations.
        return {}
    return fields if issubclass(hint, tuple) else {name: fields[name] for name in sorted(fields)}
