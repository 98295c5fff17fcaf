"""What JSON a type has, as JSON Schema: so much of it as a form for people needs.

``{}`` stands for whatever is not known here. Who reads the value again has the last word.
"""

from __future__ import annotations

import collections.abc as abc
import datetime
import enum
import typing
from typing import Any, Final, get_args, get_origin

from tq.app.serialization.class_fields import field_types
from tq.app.serialization.converters import NONE
from tq.app.serialization.json_values import find_problem
from tq.app.serialization.typed_json import is_record, record_fields, unwrap_hint
from tq.app.serialization.unions import is_union, union_members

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
    """depth: of types in types; one that holds itself ends there."""
    hint = unwrap_hint(hint)
    kind, parts = get_origin(hint) or hint, get_args(hint)
    if not depth:
        return {}
    if kind in _SIMPLE_SCHEMAS:
        return _SIMPLE_SCHEMAS[kind]
    if is_union(hint):
        return {"anyOf": [build_schema(part, depth - 1) for part in union_members(hint)]}
    if kind is typing.Literal:
        return _enum_schema(parts)
    if not isinstance(kind, type):
        return {}
    if issubclass(kind, enum.Enum):
        return _enum_schema([member.name if find_problem(member.value) else member.value for member in kind])
    if is_record(kind):
        rows = [(name, is_required) for name, argument, is_required in record_fields(kind) if argument is not None]
        return _object_schema(hint, rows, depth)
    if issubclass(kind, (list, set, frozenset, abc.Sequence)) and len(parts) == 1:
        return {"type": "array", "items": build_schema(parts[0], depth - 1)}
    return {"type": "object"} if issubclass(kind, abc.Mapping) else {}


def _enum_schema(values: abc.Iterable[Any]) -> Schema:
    """Of texts and numbers; else nothing is known."""
    found = list(values)
    return {"enum": found} if all(isinstance(value, (str, int, float)) for value in found) else {}


def _object_schema(hint: Any, rows: list[tuple[str, bool]], depth: int) -> Schema:
    types = field_types(hint)
    return {
        "type": "object",
        "properties": {name: build_schema(types.get(name, Any), depth - 1) for name, _ in rows},
        "required": [name for name, is_required in rows if is_required],
    }
