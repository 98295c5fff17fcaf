"""Whether what one task returns may be what another one takes, by their type hints.

Type checkers have said so before, to those who use them. Here only what can never fit is refused. JSON says what
arrives, so a text may be a UUID, and a list becomes a set; classes that nobody here knows pass.
"""

from __future__ import annotations

import collections.abc as abc
import datetime
import enum
import typing
from typing import Any, Final, get_args, get_origin

from tq.app.serialization.converters import SCALAR_TYPES
from tq.app.serialization.error_text import type_name
from tq.app.serialization.list_types import GroupResults, ListShape, distinct, find_list_shapes, is_untyped, stream_type
from tq.app.serialization.pydantic_models import is_model
from tq.app.serialization.scalars import LEAF_CONVERTERS
from tq.app.serialization.typed_json import is_record, record_fields, unwrap_hint
from tq.app.serialization.unions import is_union, union_members
from tq.errors import RemoteError

DEPTH_MAX: Final = 10
"""Some types hold themselves."""
_ACCEPTED_KINDS: Final[dict[Any, set[Any]]] = {int: {bool}, float: {int, bool}}
"""Kinds that will do for another one."""
_SPECIAL_KINDS: Final[dict[Any, Any]] = {
    bytes: bytes, bytearray: bytes, memoryview: bytes, datetime.timedelta: float, RemoteError: RemoteError,
}  # fmt: skip


def find_mismatch(returned: Any, taken: Any) -> tuple[str, str] | None:
    """The names of both, if the result can never fit."""
    if _is_compatible(returned, taken, 0):
        return None
    made, wanted = find_list_shapes(returned)[:1], find_list_shapes(taken)[:1]
    is_counted = made and wanted and made[0].is_fixed_length and wanted[0].is_fixed_length
    count = f" with {len(made[0].item_types)} items" if is_counted and get_origin(returned) is GroupResults else ""
    return _describe_type(returned) + count, type_name(taken)


def _is_compatible(returned: Any, taken: Any, depth: int) -> bool:
    returned, taken = unwrap_hint(returned), unwrap_hint(taken)
    if depth > DEPTH_MAX or is_untyped(returned) or is_untyped(taken):
        return True
    if is_union(returned):
        return any(_is_compatible(part, taken, depth) for part in union_members(returned))
    if is_union(taken):
        return any(_is_compatible(returned, part, depth) for part in union_members(taken))
    if stream_type(taken, is_async=True) is not None and get_origin(returned) is not GroupResults:
        return False  # only a group comes page by page
    made, wanted = find_list_shapes(returned), find_list_shapes(taken)
    if made and wanted:
        return any(_are_items_compatible(made[0], one, depth + 1) for one in wanted)
    kinds = {list} if made else _json_kinds(returned)
    reads = {list} if wanted else _json_kinds(taken)
    if kinds is None or reads is None:
        return True
    if not any(kind == read or kind in _ACCEPTED_KINDS.get(read, ()) for kind in kinds for read in reads):
        return False
    return kinds != {dict} or _are_members_compatible(returned, taken, depth + 1)


def _are_items_compatible(made: ListShape, wanted: ListShape, depth: int) -> bool:
    """The items of the one are such as the other wants."""
    if not wanted.is_fixed_length:
        return all(_is_compatible(part, wanted.item_types[0], depth) for part in distinct(made.item_types))
    if made.is_fixed_length and len(made.item_types) != len(wanted.item_types):
        return False
    return all(
        _is_compatible(*pair, depth)
        for pair in zip(made.types_for(len(wanted.item_types)), wanted.item_types, strict=True)
    )


def _are_members_compatible(returned: Any, taken: Any, depth: int) -> bool:
    """Of two types that are carried as objects."""
    made, wanted = get_origin(returned) or returned, get_origin(taken) or taken
    if made is not wanted and is_record(made) and is_record(wanted):
        sent = {name for name, argument, _ in record_fields(made) if argument is not None}
        known = {name: is_required and argument is not None for name, argument, is_required in record_fields(wanted)}
        return sent <= known.keys() and all(name in sent for name in known if known[name])
    parts, others = get_args(returned), get_args(taken)
    if len(parts) != 2 or len(others) != 2 or not (issubclass(made, abc.Mapping) and issubclass(wanted, abc.Mapping)):
        return True
    return all(_is_compatible(*pair, depth) for pair in zip(parts, others, strict=True))


def _json_kinds(hint: Any) -> set[Any] | None:
    """What stands in JSON for values of this type, by the class that it has in Python. None: nobody knows."""
    if get_origin(hint) is typing.Literal:
        return {_json_kind_of_value(value) for value in get_args(hint)}
    kind = get_origin(hint) or hint
    if kind in SCALAR_TYPES or kind in _SPECIAL_KINDS:
        return {_SPECIAL_KINDS.get(kind, kind)}
    if not isinstance(kind, type):
        return None
    if kind in LEAF_CONVERTERS:
        return {str}
    if issubclass(kind, enum.Enum):
        return {_json_kind_of_value(member) for member in kind} or None
    if issubclass(kind, abc.Mapping) or is_record(kind) or is_model(kind):
        return {dict}
    return next(({base} for base in (str, int, float) if issubclass(kind, base)), None)


def _json_kind_of_value(value: Any) -> Any:
    """Of a member of an enumeration its value, or its name."""
    if isinstance(value, enum.Enum):
        value = value.value
        return value.__class__ if value.__class__ in SCALAR_TYPES else str
    return _SPECIAL_KINDS.get(value.__class__, value.__class__)


def _describe_type(hint: Any) -> str:
    if get_origin(hint) is not GroupResults:
        return type_name(hint)
    return f"list[{' | '.join(dict.fromkeys(map(_describe_type, distinct(get_args(hint)))))}]"
