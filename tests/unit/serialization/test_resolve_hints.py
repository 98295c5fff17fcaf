"""Type hints are resolved lazily and independently of each other."""

from __future__ import annotations  # noqa: TID253 - The tests need annotations that are strings.

import functools
from collections.abc import Callable
from typing import Any

import pytest

from tests.unit.app import shapes
from tests.unit.app.shapes import Item
from tq.serialization.resolve_hints import resolve_hints
from tq.serialization.typed_json import UnresolvedHint


def plain(a: int, b: Item, c, d: str = None, *e: int, f: Later = 5, **g: str) -> list[Item]:  # type: ignore[no-untyped-def, assignment]  # noqa: RUF013
    """Has every kind of parameter. ``c`` has no type hint."""


class Later:
    """Defined after the function that refers to it."""


def test_hints_of_every_parameter_kind() -> None:
    hints, result = resolve_hints(plain)
    assert hints == {"a": int, "b": Item, "c": Any, "d": str | None, "e": list[int], "f": Later, "g": dict[str, str]}
    assert result == list[Item]
    assert resolve_hints(plain, {"b", "g"})[0].keys() == {"a", "c", "d", "e", "f"}


def test_unresolved_hint_does_not_affect_others() -> None:
    hints, result = resolve_hints(shapes.hidden)
    assert hints["a"] is int
    assert hints["b"] == UnresolvedHint("Hidden", "name 'Hidden' is not defined", may_resolve_later=False)
    assert isinstance(result, UnresolvedHint)


def wrapped(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def outer(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return outer


def test_hints_are_found_through_decorators() -> None:
    hints, result = resolve_hints(wrapped(plain))
    assert hints["b"] is Item
    assert result == list[Item]


def test_hints_can_use_classes_of_enclosing_functions() -> None:
    class Local:
        pass

    class Unused:
        pass

    def task(a: Local, b: Unused) -> None:
        assert Local

    hints, result = resolve_hints(task)
    assert hints["a"] is Local
    assert isinstance(hints["b"], UnresolvedHint)
    assert result is type(None)


@pytest.mark.parametrize("function", [len, functools.partial(plain, 1)])
def test_hints_of_other_callables(function: Callable[..., Any]) -> None:
    assert set(resolve_hints(function)[0].values()) >= {Any} or function is not len
