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
from tq.app.serialization.error_text import name_of
from tq.app.serialization.list_types import Listing, Results, distinct, is_open, listings, stream_of
from tq.app.serialization.pydantic_models import is_model
from tq.app.serialization.scalars import LEAVES
from tq.app.serialization.typed_json import bare, is_record, rows_of
from tq.app.serialization.unions import is_union, members
from tq.errors import RemoteError

DEPTH_MAX: Final = 10
"""Some types hold themselves."""
_READS: Final[dict[Any, set[Any]]] = {int: {bool}, float: {int, bool}}
"""Kinds that will do for another one."""
_KINDS: Final[dict[Any, Any]] = {
    bytes: bytes, bytearray: bytes, memoryview: bytes, datetime.timedelta: float, RemoteError: RemoteError,
}  # fmt: skip


def misfit(returned: Any, taken: Any) -> tuple[str, str] | None:
    """The names of both, if the result can never fit."""
    if _fits(returned, taken, 0):
        return None
    made, wanted = listings(returned)[:1], listings(taken)[:1]
    is_counted = made and wanted and made[0].has_places and wanted[0].has_places
    count = f" with {len(made[0].parts)} items" if is_counted and get_origin(returned) is Results else ""
    return _named(returned) + count, name_of(taken)


def _fits(returned: Any, taken: Any, depth: int) -> bool:
    returned, taken = bare(returned), bare(taken)
    if depth > DEPTH_MAX or is_open(returned) or is_open(taken):
        return True
    if is_union(returned):
        return any(_fits(part, taken, depth) for part in members(returned))
    if is_union(taken):
        return any(_fits(returned, part, depth) for part in members(taken))
    if stream_of(taken, is_async=True) is not None and get_origin(returned) is not Results:
        return False  # only a group comes page by page
    made, wanted = listings(returned), listings(taken)
    if made and wanted:
        return any(_holds(made[0], one, depth + 1) for one in wanted)
    kinds = {list} if made else _kinds(returned)
    reads = {list} if wanted else _kinds(taken)
    if kinds is None or reads is None:
        return True
    if not any(kind == read or kind in _READS.get(read, ()) for kind in kinds for read in reads):
        return False
    return kinds != {dict} or _has_members(returned, taken, depth + 1)


def _holds(made: Listing, wanted: Listing, depth: int) -> bool:
    """The items of the one are such as the other wants."""
    if not wanted.has_places:
        return all(_fits(part, wanted.parts[0], depth) for part in distinct(made.parts))
    if made.has_places and len(made.parts) != len(wanted.parts):
        return False
    return all(_fits(*pair, depth) for pair in zip(made.types(len(wanted.parts)), wanted.parts, strict=True))


def _has_members(returned: Any, taken: Any, depth: int) -> bool:
    """Of two types that are carried as objects."""
    made, wanted = get_origin(returned) or returned, get_origin(taken) or taken
    if made is not wanted and is_record(made) and is_record(wanted):
        sent = {name for name, argument, _ in rows_of(made) if argument is not None}
        known = {name: is_required and argument is not None for name, argument, is_required in rows_of(wanted)}
        return sent <= known.keys() and all(name in sent for name in known if known[name])
    parts, others = get_args(returned), get_args(taken)
    if len(parts) != 2 or len(others) != 2 or not (issubclass(made, abc.Mapping) and issubclass(wanted, abc.Mapping)):
        return True
    return all(_fits(*pair, depth) for pair in zip(parts, others, strict=True))


def _kinds(hint: Any) -> set[Any] | None:
    """What stands in JSON for values of this type, by the class that it has in Python. None: nobody knows."""
    if get_origin(hint) is typing.Literal:
        return {_kind_of_value(value) for value in get_args(hint)}
    kind = get_origin(hint) or hint
    if kind in SCALAR_TYPES or kind in _KINDS:
        return {_KINDS.get(kind, kind)}
    if not isinstance(kind, type):
        return None
    if kind in LEAVES:
        return {str}
    if issubclass(kind, enum.Enum):
        return {_kind_of_value(member) for member in kind} or None
    if issubclass(kind, abc.Mapping) or is_record(kind) or is_model(kind):
        return {dict}
    return next(({base} for base in (str, int, float) if issubclass(kind, base)), None)


def _kind_of_value(value: Any) -> Any:
    """Of a member of an enumeration its value, or its name."""
    if isinstance(value, enum.Enum):
        value = value.value
        return value.__class__ if value.__class__ in SCALAR_TYPES else str
    return _KINDS.get(value.__class__, value.__class__)


def _named(hint: Any) -> str:
    if get_origin(hint) is not Results:
        return name_of(hint)
    return f"list[{' | '.join(dict.fromkeys(map(_named, distinct(get_args(hint)))))}]"
