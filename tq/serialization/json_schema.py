"""Builds a JSON Schema for a type hint, with enough detail to render an input form.

The empty schema ``{}`` stands for any type that is not supported here. The codec that reads the value still validates
it.
"""

import collections.abc as abc
import datetime
import enum
import typing
from typing import Any, Final, get_args, get_origin

from tq.serialization.converters import NONE
from tq.serialization.json_values import ConversionError, find_problem
from tq.serialization.pydantic_models import has_fixed_fields
from tq.serialization.resolve_field_types import field_types
from tq.serialization.typed_json import is_record, record_fields, unwrap_hint
from tq.serialization.unions import is_union, union_members

Schema = dict[str, Any]
DEPTH_MAX: Final = 5

_SIMPLE_SCHEMAS: Final[dict[Any, Schema]] = {
    bool: {"type": "boolean"},
    int: {"type": "integer"},
    float: {"type": "number"},
    str: {"type": "string"},
    NONE: {"type": "null"},
    datetime.date: {"type": "string", "format": "date"},
    datetime.datetime: {"type": "string", "format": "date-time"},
    datetime.time: {"type": "string", "format": "time"},
}


def build_schema(hint: Any, depth: int = DEPTH_MAX) -> Schema:
    """Return the schema of a type. Nesting beyond ``depth`` levels is left unspecified, which ends recursive types."""
    hint = unwrap_hint(hint)
    cls, args = get_origin(hint) or hint, get_args(hint)
    if not depth:
        return {}
    if cls in _SIMPLE_SCHEMAS:
        return _SIMPLE_SCHEMAS[cls]
    if is_union(hint):
        return {"anyOf": [build_schema(member, depth - 1) for member in union_members(hint)]}
    if cls is typing.Literal:
        return _enum_schema(args)
    if not isinstance(cls, type):
        return {}
    if issubclass(cls, enum.Enum):
        # A member is written by name if JSON cannot represent its value.
        return _enum_schema([member.name if find_problem(member.value) else member.value for member in cls])
    if has_fixed_fields(cls):
        return _model_schema(cls, depth)
    if is_record(cls):
        fields = [
            (name, is_required)
            for name, init_parameter, is_required in record_fields(cls)
            if init_parameter is not None
        ]
        return _object_schema(hint, fields, depth)
    if issubclass(cls, (list, set, frozenset, abc.Sequence)) and len(args) == 1:
        return {"type": "array", "items": build_schema(args[0], depth - 1)}
    return {"type": "object"} if issubclass(cls, abc.Mapping) else {}


def _enum_schema(values: abc.Iterable[Any]) -> Schema:
    """Return a schema that lists the allowed values if they are all strings or numbers, otherwise the empty schema."""
    choices = list(values)
    return {"enum": choices} if all(isinstance(value, (str, int, float)) for value in choices) else {}


def _object_schema(hint: Any, fields: list[tuple[str, bool]], depth: int) -> Schema:
    """Return the schema of a dataclass or attrs class from its ``(field name, is required)`` pairs."""
    types = field_types(hint)
    return {
        "type": "object",
        "properties": {name: build_schema(types.get(name, Any), depth - 1) for name, _ in fields},
        "required": [name for name, is_required in fields if is_required],
    }


def _model_schema(cls: Any, depth: int) -> Schema:
    """Return the schema of a Pydantic model.

    A field with an alias has several valid names. One is required only at the top level, where a form chooses it.
    """
    properties, required = {}, []
    for name, field in cls.model_fields.items():
        alias = field.validation_alias
        try:
            schema = build_schema(field.annotation, depth - 1)
        except ConversionError:  # Pydantic can resolve names that tq cannot.
            schema = {}
        properties[alias if isinstance(alias, str) else name] = schema
        if field.is_required() and (depth == DEPTH_MAX or (alias is None and field.serialization_alias is None)):
            required.append(alias if isinstance(alias, str) else name)
    return {"type": "object", "properties": properties, "required": required}
