"""Which declared types take a list of results, as a group has them, and what becomes of each.

This is the one place that knows: ``compatibility.py`` asks it when a workflow is put together,
``app/workflows/result_conversion.py`` when a step runs.
"""

from __future__ import annotations

import collections
import collections.abc as abc
import typing
from collections.abc import Callable, Iterable, Iterator
from types import GenericAlias
from typing import Any, Final, get_args, get_origin

import attrs

from tq.app.serialization.class_fields import Namespace, field_types
from tq.app.serialization.converters import NONE
from tq.app.serialization.pydantic_models import root_model_type
from tq.app.serialization.typed_json import CONCRETE_TYPES, UnresolvedHint, unwrap_hint
from tq.app.serialization.unions import is_union, union_members
from tq.errors import RemoteError

STREAM_TYPES: Final[dict[bool, tuple[Any, ...]]] = {
    False: (abc.Iterable, abc.Iterator),
    True: (abc.AsyncIterable, abc.AsyncIterator),
}
"""What gets results page by page; by whether the function is an ``async def``."""


class GroupResults:
    """Stands, with the type of each, for what the calls of a group return; with one type and ``...`` for any number."""


def group_result_type(types: list[Any], failed: str) -> Any:
    """The type of a group's results, by the types of its calls. failed: what becomes of failed ones."""
    found = distinct(types)
    if failed == "skip":
        return GenericAlias(GroupResults, (found[0] if len(found) == 1 else Any, ...))
    if failed == "keep":
        with_error = {id(one): one if is_untyped(unwrap_hint(one)) else typing.Union[one, RemoteError] for one in found}  # noqa: UP007
        types = [with_error[id(one)] for one in types]
    return GenericAlias(GroupResults, tuple(types))


def distinct(types: Iterable[Any]) -> list[Any]:
    """By identity: types may be equal that are not the same."""
    return list({id(one): one for one in types}.values())


@attrs.frozen
class ListShape:
    """A type that takes a list. made: what makes it of one. parts: the type of each item, or one for all."""

    factory: Callable[[list[Any]], Any]
    item_types: tuple[Any, ...]
    is_fixed_length: bool = False

    def types_for(self, count: int) -> Iterator[Any]:
        """Of so many items."""
        return iter(self.item_types) if self.is_fixed_length else iter(self.item_types * count)


def find_list_shapes(hint: Any) -> list[ListShape]:
    """In the order of a union. Empty: it takes no list."""
    names = [extra for extra in getattr(hint, "__metadata__", ()) if isinstance(extra, Namespace)]
    hint = unwrap_hint(hint)
    if is_union(hint):
        return [one for part in union_members(hint) for one in find_list_shapes(_attach_namespaces(part, names))]
    kind, parts = get_origin(hint) or hint, get_args(hint)
    root = root_model_type(kind)
    if root is not None:
        return [attrs.evolve(one, factory=_compose(one.factory, kind)) for one in find_list_shapes(root)]
    has_places = False
    made: Any = list
    if is_untyped(hint):
        parts = ()
    elif kind is tuple or kind is GroupResults:
        made, has_places = tuple, hint is not tuple and parts[-1:] != (Ellipsis,)
        parts = parts if has_places else parts[:-1]
    elif not isinstance(kind, type):
        return []
    elif issubclass(kind, tuple) and hasattr(kind, "_fields"):
        types = field_types(hint)
        made, has_places = lambda items: kind(*items), True
        parts = tuple([types.get(name, Any) for name in kind._fields])
    elif kind in CONCRETE_TYPES or issubclass(kind, (collections.deque, set, frozenset)):
        made = CONCRETE_TYPES.get(kind, kind)
    elif kind in _ITERATOR_FACTORIES:
        made = _ITERATOR_FACTORIES[kind]
    else:
        return []
    parts = parts if has_places else parts[:1] or (Any,)
    return [ListShape(made, tuple([_attach_namespaces(part, names) for part in parts]), has_places)]


def _compose(first: Callable[[Any], Any], second: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda value: second(first(value))


def is_untyped(hint: Any) -> bool:
    """Nothing is declared that can be looked at: every value will do."""
    return hint is Any or hint is object or isinstance(hint, (typing.TypeVar, typing.ForwardRef, UnresolvedHint, str))


def stream_type(hint: Any, *, is_async: bool) -> Any:
    """What is declared, if it gets results page by page; else None."""
    hint = unwrap_hint(hint)
    parts = [part for part in union_members(hint) if part is not NONE] if is_union(hint) else [hint]
    kind = get_origin(unwrap_hint(parts[0])) or unwrap_hint(parts[0])
    return kind if len(parts) == 1 and kind in STREAM_TYPES[is_async] else None


def _attach_namespaces(part: Any, names: list[Namespace]) -> Any:
    """A part of a type that names itself is quoted in it."""
    return typing.Annotated[part, *names] if names and "ForwardRef(" in repr(part) else part


class RestartableIterable:
    """For any number of loops."""

    def __init__(self, begin: Callable[[], Iterator[Any]]) -> None:
        self._make_iterator = begin

    def __iter__(self) -> Iterator[Any]:
        return self._make_iterator()


class AsyncRestartableIterable:
    """The same; also of a list that is there."""

    def __init__(self, items: list[Any] | Callable[[], abc.AsyncIterator[Any]]) -> None:
        self._items = items

    def __aiter__(self) -> abc.AsyncIterator[Any]:
        return self._items() if callable(self._items) else _iterate_async(self._items)


_ITERATOR_FACTORIES: Final[dict[Any, Callable[[list[Any]], Any]]] = {
    abc.Iterator: iter,
    abc.AsyncIterable: AsyncRestartableIterable,
    abc.AsyncIterator: lambda items: _iterate_async(items),
}
"""What a list is made into that is there as a whole."""


async def _iterate_async(items: list[Any]) -> abc.AsyncIterator[Any]:
    for item in items:
        yield item
