"""Checks whether one task's result type is compatible with another task's parameter type.

Static type checkers already verify this for those who use them, so this module rejects only types that can never match.
Values pass through JSON, so a string may become a UUID and a list may become a set. Unknown classes are assumed to
match.
"""

import collections.abc as abc
import datetime
import enum
import typing
from typing import Any, Final, get_args, get_origin

from tq.errors import RemoteError
from tq.serialization.converters import SCALAR_TYPES
from tq.serialization.error_text import type_name
from tq.serialization.list_types import GroupResults, ListShape, distinct, find_list_shapes, is_untyped, stream_type
from tq.serialization.pydantic_models import is_model
from tq.serialization.scalars import LEAF_CONVERTERS
from tq.serialization.typed_json import is_record, record_fields, unwrap_hint
from tq.serialization.unions import is_union, union_members

DEPTH_MAX: Final = 10
"""Limits the comparison of recursive types."""
_ACCEPTED_KINDS: Final[dict[Any, set[Any]]] = {int: {bool}, float: {int, bool}}
"""The other JSON kinds that each kind also accepts."""
_SPECIAL_KINDS: Final[dict[Any, Any]] = {
    bytes: bytes,
    bytearray: bytes,
    memoryview: bytes,
    datetime.timedelta: float,
    RemoteError: RemoteError,
}


def find_mismatch(returned: Any, accepted: Any) -> tuple[str, str] | None:
    """Return the names of both types if a ``returned`` value can never be passed as ``accepted``, otherwise None.

    If a group's results are passed to a fixed-length tuple, their number may be the problem. The first name then ends
    with a note such as " with 3 items".
    """
    if _is_compatible(returned, accepted, 0):
        return None
    returned_shapes, accepted_shapes = find_list_shapes(returned), find_list_shapes(accepted)
    are_both_fixed_length = (
        returned_shapes
        and accepted_shapes
        and returned_shapes[0].is_fixed_length
        and accepted_shapes[0].is_fixed_length
    )
    length_note = (
        f" with {len(returned_shapes[0].item_types)} items"
        if are_both_fixed_length and get_origin(returned) is GroupResults
        else ""
    )
    return _describe_type(returned) + length_note, type_name(accepted)


def _is_compatible(returned: Any, accepted: Any, depth: int) -> bool:
    """Return whether some value of type ``returned`` could be deserialized as ``accepted``.

    Types are compared by their JSON kind (string, number, list, object and so on), and then by their items or fields. A
    list shape describes the length and item types of a list-like type. Unknown types, and nesting beyond ``DEPTH_MAX``,
    are assumed to match.
    """
    returned, accepted = unwrap_hint(returned), unwrap_hint(accepted)
    if depth > DEPTH_MAX or is_untyped(returned) or is_untyped(accepted):
        return True
    if is_union(returned):
        return any(_is_compatible(member, accepted, depth) for member in union_members(returned))
    if is_union(accepted):
        return any(_is_compatible(returned, member, depth) for member in union_members(accepted))
    if stream_type(accepted, is_async=True) is not None and get_origin(returned) is not GroupResults:
        return False  # Only a group's results can be streamed.
    if returned is accepted and isinstance(returned, type):
        return True
    returned_shapes, accepted_shapes = find_list_shapes(returned), find_list_shapes(accepted)
    # Both types are written as lists, so compare their items. `returned` is not a union, so it has only one shape.
    if returned_shapes and accepted_shapes:
        return any(_are_items_compatible(returned_shapes[0], shape, depth + 1) for shape in accepted_shapes)
    returned_kinds = {list} if returned_shapes else _json_kinds(returned)
    accepted_kinds = {list} if accepted_shapes else _json_kinds(accepted)
    if returned_kinds is None or accepted_kinds is None:
        return True
    if not any(
        kind == accepted_kind or kind in _ACCEPTED_KINDS.get(accepted_kind, ())
        for kind in returned_kinds
        for accepted_kind in accepted_kinds
    ):
        return False
    if returned_kinds == {dict}:  # Both types are written as JSON objects, so compare their contents.
        return _are_members_compatible(returned, accepted, depth + 1)
    return True


def _are_items_compatible(returned: ListShape, accepted: ListShape, depth: int) -> bool:
    """Return whether two list-like types have compatible lengths and item types.

    A fixed-length type, such as ``tuple[int, str]``, has one item type per position. Any other list has only one.
    """
    if not accepted.is_fixed_length:
        return all(
            _is_compatible(item_type, accepted.item_types[0], depth) for item_type in distinct(returned.item_types)
        )
    if returned.is_fixed_length and len(returned.item_types) != len(accepted.item_types):
        return False
    return all(
        _is_compatible(*pair, depth)
        for pair in zip(returned.types_for(len(accepted.item_types)), accepted.item_types, strict=True)
    )


def _are_members_compatible(returned: Any, accepted: Any, depth: int) -> bool:
    """Return whether two types that are serialized as JSON objects have compatible contents.

    For two different dataclasses or attrs classes, the accepted class must have every field that the returned class
    writes, and must require no other. A field with ``init=False`` has no ``init_parameter``, so it is neither written
    nor required. For two mappings, the key and value types are compared.
    """
    returned_cls, accepted_cls = get_origin(returned) or returned, get_origin(accepted) or accepted
    if returned_cls is not accepted_cls and is_record(returned_cls) and is_record(accepted_cls):
        returned_fields = {
            name for name, init_parameter, _ in record_fields(returned_cls) if init_parameter is not None
        }
        is_required_by_field = {
            name: is_required and init_parameter is not None
            for name, init_parameter, is_required in record_fields(accepted_cls)
        }
        return returned_fields <= is_required_by_field.keys() and all(
            name in returned_fields for name in is_required_by_field if is_required_by_field[name]
        )
    returned_args, accepted_args = get_args(returned), get_args(accepted)
    if (
        len(returned_args) != 2
        or len(accepted_args) != 2
        or not (issubclass(returned_cls, abc.Mapping) and issubclass(accepted_cls, abc.Mapping))
    ):
        return True  # There are no declared key and value types to compare, so assume a match.
    return all(_is_compatible(*pair, depth) for pair in zip(returned_args, accepted_args, strict=True))


def _json_kinds(hint: Any) -> set[Any] | None:
    """Return the Python classes of the JSON values that represent this type, or None if they are unknown."""
    if get_origin(hint) is typing.Literal:
        return {_json_kind_of_value(value) for value in get_args(hint)}
    cls = get_origin(hint) or hint
    if cls in SCALAR_TYPES or cls in _SPECIAL_KINDS:
        return {_SPECIAL_KINDS.get(cls, cls)}
    if not isinstance(cls, type):
        return None
    # The remaining classes that have a built-in converter are written as strings.
    if cls in LEAF_CONVERTERS:
        return {str}
    if issubclass(cls, enum.Enum):
        return {_json_kind_of_value(member) for member in cls} or None
    # Mappings, dataclasses, attrs classes and Pydantic models are written as JSON objects.
    if issubclass(cls, abc.Mapping) or is_record(cls) or is_model(cls):
        return {dict}
    return next(({base} for base in (str, int, float) if issubclass(cls, base)), None)


def _json_kind_of_value(value: Any) -> Any:
    """Return the Python class of the JSON value that represents a ``Literal`` value or an enum member.

    An enum member is serialized as its value if that is a scalar, and otherwise as its name.
    """
    if isinstance(value, enum.Enum):
        value = value.value
        return value.__class__ if value.__class__ in SCALAR_TYPES else str
    return _SPECIAL_KINDS.get(value.__class__, value.__class__)


def _describe_type(hint: Any) -> str:
    """Return a type's name for error messages, showing a group's results as a list."""
    if get_origin(hint) is not GroupResults:
        return type_name(hint)
    return f"list[{' | '.join(dict.fromkeys(map(_describe_type, distinct(get_args(hint)))))}]"
