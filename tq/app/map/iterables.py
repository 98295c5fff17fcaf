"""Validates a map's iterables, and reads them as a ``for`` or ``async for`` loop in the caller's thread would.

A cursor can be read only once, and may be bound to its thread. Its length and attributes are only hints.
"""

from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Set,
    ValuesView,
)
from itertools import chain
from typing import Any, NoReturn

from tq.app.map.inputs import Arguments
from tq.calls.effects import Effect, Effects
from tq.errors import InvalidRequest

_END = sentinel("_END")


class Inputs:
    """The iterables of one map.

    Attributes:
        total: The number of inputs, if it is known.
        is_repeatable: Whether ``iterate_again`` is safe.
    """

    def __init__(self, name: str, iterables: tuple[Any, ...], *, can_await: bool) -> None:
        self._iterables = iterables
        self._iterators: list[Any] = [_open(items, can_await=can_await) for items in iterables]
        self._are_async = [can_await and isinstance(items, AsyncIterable) for items in iterables]
        self._zipped = None if any(self._are_async) else zip(*self._iterators, strict=False)
        lengths = {length for items in iterables if (length := _find_length(items)) is not None}
        if len(lengths) > 1:
            raise InvalidRequest(f"cannot map {name} over lists with the different lengths {sorted(lengths)}.")
        self.total = min(lengths, default=None)
        self.is_repeatable = self._zipped is not None and all(map(_is_container, iterables))

    def read(self) -> Effects[Arguments | None]:
        """Return the next call's arguments, or None after the last call."""
        if self._zipped is not None:
            return next(self._zipped, None)
        return (yield from Effect(_reject_blocking_read, self._aread))

    def iterate_again(self) -> Iterator[Arguments]:
        return zip(*self._iterables, strict=False)

    async def _aread(self) -> Arguments | None:
        args = []
        for iterator, is_async in zip(self._iterators, self._are_async, strict=True):
            args.append(await anext(iterator, _END) if is_async else next(iterator, _END))
            if args[-1] is _END:
                return None
        return tuple(args)


def _open(items: Any, *, can_await: bool) -> Iterator[Any] | AsyncIterator[Any]:
    if can_await and isinstance(items, AsyncIterable):  # A query that has both forms may forbid the blocking one.
        return aiter(items)
    is_iterable = isinstance(items, Iterable) or hasattr(type(items), "__getitem__")
    if isinstance(items, AsyncIterable) and not isinstance(items, Iterable):
        raise _reject(items, "is asynchronous. Pass it to `amap`")
    if isinstance(items, str | bytes) or not is_iterable:
        raise _reject(items, "must be a list or another iterable of inputs")
    iterator, columns = chain(items), _list_columns(items)  # `chain` calls `iter` only once, as a loop does.
    if not columns:
        return iterator
    head: list[Any] = []
    for item in iterator:
        head.append(item)
        if len(head) > len(columns) or not _is_column(item, columns[len(head) - 1]):
            return chain(head, iterator)
    if len(head) == len(columns):
        raise _reject(items, "is a table, which yields its columns. Pass one column, or an iterable of its rows")
    return iter(head)


def _list_columns(items: Any) -> list[Any]:
    try:
        columns = items.columns
        return list(columns) if isinstance(columns, Collection) and not isinstance(columns, str) else []
    except Exception:  # noqa: BLE001 - a loop would not read this attribute, so its errors do not matter
        return []


def _is_column(item: Any, column: Any) -> bool:
    """Return whether an item is a column's label, or an array."""
    return _is_array(item) or (isinstance(item, type(column)) and (item == column) is True)


def _find_length(items: Any) -> int | None:
    try:
        return len(items)
    except Exception:  # noqa: BLE001 - a progress bar or a lazy query may have `__len__` without knowing its length
        return None


def _is_container(items: Any) -> bool:
    is_container = isinstance(items, Sequence | Set | Mapping | ValuesView) or _is_array(items)
    return is_container and not isinstance(items, Iterator)


def _is_array(value: Any) -> bool:
    return hasattr(type(value), "__array__") and hasattr(type(value), "__len__")


def _reject(items: Any, problem: str) -> InvalidRequest:
    return InvalidRequest.of("items", type(items).__name__, problem)


def _reject_blocking_read() -> NoReturn:
    raise AssertionError("only `amap` opens asynchronous iterators")
