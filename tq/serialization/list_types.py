"""Determines which parameter types can receive a group's results, and how to build each from a list.

``compatibility`` uses these rules when a workflow is built, and ``workflows/result_conversion`` when a task runs.
"""

import collections
import collections.abc as abc
import typing
from collections.abc import Callable, Iterable, Iterator
from types import GenericAlias
from typing import (
    Any,
    Final,
    TypeVar,  # noqa: TID251 - Users' annotations contain them.
    Union,
    get_args,
    get_origin,
)

import attrs

from tq.errors import RemoteError
from tq.serialization.converters import NONE
from tq.serialization.pydantic_models import root_model_type
from tq.serialization.resolve_field_types import Namespace, field_types
from tq.serialization.typed_json import CONCRETE_TYPES, UnresolvedHint, unwrap_hint
from tq.serialization.unions import is_union, union_members
from tq.util.lazy_attrs import lazy_frozen

STREAM_TYPES: Final[dict[bool, tuple[Any, ...]]] = {
    False: (abc.Iterable, abc.Iterator),
    True: (abc.AsyncIterable, abc.AsyncIterator),
}
"""The types that receive results page by page, keyed by whether the function is ``async def``."""


class GroupResults:
    """A placeholder type for a group's results.

    ``GroupResults[A, B]`` has one type per call, and ``GroupResults[A, ...]`` stands for any number of results.
    """


def group_result_type(types: list[Any], failed: str) -> Any:
    """Return the type of a group's results, given each call's result type.

    ``failed`` is the group's policy for members that fail. ``"skip"`` leaves them out, so the number of results is
    unknown. ``"keep"`` puts a ``RemoteError`` in their place. Otherwise, there is exactly one result per call.
    """
    distinct_types = distinct(types)
    if failed == "skip":
        return GenericAlias(GroupResults, (distinct_types[0] if len(distinct_types) == 1 else Any, ...))
    if failed == "keep":
        # Build each union only once, because a group can have very many calls with the same result type. An untyped
        # hint accepts any value, so it already covers `RemoteError`.
        with_error = {
            id(hint): hint if is_untyped(unwrap_hint(hint)) else typing.Union[hint, RemoteError]  # noqa: UP007
            for hint in distinct_types
        }
        types = [with_error[id(hint)] for hint in types]
    return GenericAlias(GroupResults, tuple(types))


def distinct(types: Iterable[Any]) -> list[Any]:
    """Remove duplicate types by identity, because different hints such as ``A | B`` and ``B | A`` can be equal."""
    return list({id(hint): hint for hint in types}.values())


@lazy_frozen
class ListShape:
    """A type that can be built from a list.

    Attributes:
        factory: Builds a value of the type from a list of converted items.
        item_types: One type per position if ``is_fixed_length`` is true, otherwise a single type for all items.
    """

    factory: Callable[[list[Any]], Any]
    item_types: tuple[Any, ...]
    is_fixed_length: bool = False

    def types_for(self, count: int) -> Iterator[Any]:
        """Return the type of each item in a list of ``count`` items."""
        return iter(self.item_types) if self.is_fixed_length else iter(self.item_types * count)


def find_list_shapes(hint: Any) -> list[ListShape]:
    """Return the ways to build the type ``hint`` from a list, which may be none.

    A union gives one shape for each suitable member, in order.
    """
    # A namespace holds the names that resolve quoted types inside the hint, so nested hints must keep it.
    namespaces = [extra for extra in getattr(hint, "__metadata__", ()) if isinstance(extra, Namespace)]
    hint = unwrap_hint(hint)
    if is_union(hint):
        return [
            shape
            for member in union_members(hint)
            for shape in find_list_shapes(_attach_namespaces(member, namespaces))
        ]
    cls, item_types = get_origin(hint) or hint, get_args(hint)
    root = root_model_type(cls)
    if root is not None:  # A Pydantic `RootModel`: build the type that it wraps, and then pass that value to the model.
        return [attrs.evolve(shape, factory=_compose(shape.factory, cls)) for shape in find_list_shapes(root)]
    is_fixed_length = False
    factory: Any = list
    if is_untyped(hint):
        item_types = ()
    elif cls is tuple or cls is GroupResults:
        # `tuple[A, B]` has a fixed length. A bare `tuple` and `tuple[A, ...]` do not.
        factory, is_fixed_length = tuple, hint is not tuple and item_types[-1:] != (Ellipsis,)
        item_types = item_types if is_fixed_length else item_types[:-1]
    elif not isinstance(cls, type):
        return []
    elif issubclass(cls, tuple) and hasattr(cls, "_fields"):  # A named tuple.
        types = field_types(hint)
        factory, is_fixed_length = lambda items: cls(*items), True
        item_types = tuple([types.get(name, Any) for name in cls._fields])
    elif cls in CONCRETE_TYPES or issubclass(cls, (collections.deque, set, frozenset)):
        factory = CONCRETE_TYPES.get(cls, cls)  # An abstract type such as `Sequence` maps to a built-in class.
    elif cls in _ITERATOR_FACTORIES:
        factory = _ITERATOR_FACTORIES[cls]
    else:
        return []
    if not is_fixed_length:
        item_types = item_types[:1] or (Any,)  # All items have one type, which is `Any` if none is declared.
    return [
        ListShape(factory, tuple([_attach_namespaces(member, namespaces) for member in item_types]), is_fixed_length)
    ]


def _compose(first: Callable[[Any], Any], second: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda value: second(first(value))


def is_untyped(hint: Any) -> bool:
    """Return whether a hint accepts any value, either by design or because it cannot be resolved."""
    return hint is Any or hint is object or isinstance(hint, (TypeVar, typing.ForwardRef, UnresolvedHint, str))


def stream_type(hint: Any, *, is_async: bool) -> Any:
    """Return the iterable class that a parameter declares in order to read a group's results page by page.

    That is ``Iterable`` or ``Iterator``, or their async forms if ``is_async`` is set. The hint may be optional. Return
    None for any other hint.
    """
    hint = unwrap_hint(hint)
    members = [member for member in union_members(hint) if member is not NONE] if is_union(hint) else [hint]
    cls = get_origin(unwrap_hint(members[0])) or unwrap_hint(members[0])
    return cls if len(members) == 1 and cls in STREAM_TYPES[is_async] else None


def _attach_namespaces(hint: Any, namespaces: list[Namespace]) -> Any:
    """Annotate a nested hint with the namespaces that are needed to resolve its quoted names, if it has any."""
    return typing.Annotated[hint, *namespaces] if namespaces and "ForwardRef(" in repr(hint) else hint


class RestartableIterable:
    """An iterable that creates a new iterator for each loop."""

    def __init__(self, make_iterator: Callable[[], Iterator[Any]]) -> None:
        self._make_iterator = make_iterator

    def __iter__(self) -> Iterator[Any]:
        return self._make_iterator()


class AsyncRestartableIterable:
    """An asynchronous iterable that can be looped over repeatedly. It wraps a list or an iterator factory."""

    def __init__(self, items: list[Any] | Callable[[], abc.AsyncIterator[Any]]) -> None:
        self._items = items

    def __aiter__(self) -> abc.AsyncIterator[Any]:
        return self._items() if callable(self._items) else _iterate_async(self._items)


_ITERATOR_FACTORIES: Final[dict[Any, Callable[[list[Any]], Any]]] = {
    abc.Iterator: iter,
    abc.AsyncIterable: AsyncRestartableIterable,
    abc.AsyncIterator: lambda items: _iterate_async(items),
}
"""Builds each iterator type from a list that is already in memory."""


async def _iterate_async(items: list[Any]) -> abc.AsyncIterator[Any]:
    for item in items:
        yield item


def runtime_result_hint(hint: Any) -> Any:
    """Convert a workflow's declared result type to the type of the value that the caller receives.

    A group's result is declared as ``GroupResults[A, B]``, but it arrives as a ``list[A | B]``.
    """
    if get_origin(hint) is not GroupResults:
        return hint
    types = distinct(runtime_result_hint(part) for part in get_args(hint) if part is not Ellipsis)
    # Type checkers reject a union whose members are only known at run time.
    return list[Union[tuple(types)]] if types else list  # type: ignore[misc]  # noqa: UP007
