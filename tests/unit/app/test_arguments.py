"""Arguments are bound and rejected as in a Python call, and reach the function unchanged."""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest

from tq.calls.arguments import Parameters
from tq.errors import InvalidRequest


def plain(to: str, body: str = "hi") -> Any:
    return to, body


def named(to: str, *, cc: str = "", bcc: str) -> Any:
    return to, cc, bcc


def placed(a: int, b: int = 2, /, c: int = 3) -> Any:
    return a, b, c


def rest(a: int, b: int = 2, *more: int, flag: bool = False, **others: int) -> Any:
    return a, b, more, flag, others


def odd(self: int, args: int, /, *rest: int, kwargs: int = 0, **more: int) -> Any:
    """Uses parameter names that could clash with tq's own."""
    return self, args, rest, kwargs, more


def nothing() -> Any:
    return ()


CALLS: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]] = [
    (plain, ("a",), {}),
    (plain, ("a", "b"), {}),
    (plain, (), {"to": "a"}),
    (plain, ("a",), {"body": "b"}),
    (plain, (), {}),
    (plain, ("a", "b", "c"), {}),
    (plain, ("a",), {"to": "b"}),
    (plain, ("a",), {"cc": "b"}),
    (plain, (), {"body": "b"}),
    (named, ("a",), {"bcc": "b"}),
    (named, ("a",), {}),
    (named, ("a", "b"), {"bcc": "c"}),
    (named, ("a",), {"bcc": "b", "cc": "c"}),
    (placed, (1,), {}),
    (placed, (1, 5), {}),
    (placed, (1, 5, 6), {}),
    (placed, (1,), {"c": 7}),
    (placed, (), {"a": 1}),
    (placed, (1,), {"b": 1}),
    (rest, (1,), {}),
    (rest, (1, 2, 3, 4), {"flag": True, "x": 1}),
    (rest, (1,), {"y": 1}),
    (rest, (), {"a": 1, "z": 2}),
    (rest, (1, 2), {"a": 3}),
    (odd, (1, 2), {}),
    (odd, (1, 2, 3), {"kwargs": 4, "self": 5, "args": 6}),
    (odd, (1,), {}),
    (nothing, (), {}),
    (nothing, (1,), {}),
    (nothing, (), {"a": 1}),
]


@pytest.mark.parametrize(("function", "args", "kwargs"), CALLS)
def test_binding_matches_python(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """``inspect`` is the reference for what is rejected and for what the function receives."""
    parameters = Parameters(function, function.__name__)
    try:
        inspect.signature(function).bind(*args, **kwargs)
    except TypeError:
        with pytest.raises(InvalidRequest, match=rf"{function.__name__}\(\)"):
            parameters.bind(args, kwargs)
        return
    bound = parameters.bind(args, kwargs)
    again_args, again_kwargs = parameters.unbind(dict(bound))
    assert function(*again_args, **again_kwargs) == function(*args, **kwargs)


def method(self: Any, to: str) -> None: ...


def test_omitted_arguments_are_not_sent() -> None:
    """The worker's version of the code therefore supplies the default."""
    assert Parameters(plain, "f").bind(("a",), {}) == {"to": "a"}
    assert Parameters(rest, "f").bind((1, 2, 3), {"x": 4}) == {"a": 1, "b": 2, "more": [3], "others": {"x": 4}}


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "field", "text"),
    [
        (plain, (), {}, "to", "f() is missing argument 'to'"),
        (method, ("a",), {}, "to", "static method"),
        (wraps(plain)(lambda *args: None), (), {}, "to", "__signature__"),
        (plain, ("a", "b", "c"), {}, "arguments", "f() takes 2 positional arguments, but got 3"),
        (nothing, (1,), {}, "arguments", "f() takes 0 positional arguments, but got 1"),
        (plain, ("a",), {"to": "b"}, "to", "f() got two values for argument 'to'"),
        (plain, ("a",), {"cc": "b"}, "cc", "f() has no argument 'cc' (its parameters: to, body)"),
        (placed, (), {"a": 1}, "a", "f() takes argument 'a' as a positional argument only"),
    ],
)
def test_error_names_the_argument(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], field: str, text: str
) -> None:
    with pytest.raises(InvalidRequest) as caught:
        Parameters(function, "f").bind(args, kwargs)
    assert text in caught.value.message
    assert caught.value.detail["field"] == field


def test_payload_from_another_code_version() -> None:
    parameters = Parameters(plain, "f")
    assert parameters.unbind({"to": "a"}) == ([], {"to": "a"})  # A new parameter with a default is compatible.
    with pytest.raises(
        InvalidRequest, match=r"f\(\) has no argument 'cc' \(.*: to, body\): the task was submitted by another"
    ):
        parameters.unbind({"to": "a", "cc": "b"})
    with pytest.raises(InvalidRequest, match=r"is missing argument 'to': the task was submitted by another version"):
        parameters.unbind({"body": "b"})


def test_injected_parameter_is_not_an_argument() -> None:
    parameters = Parameters(plain, "f", {"body"})
    assert parameters.names == ["to"]
    with pytest.raises(InvalidRequest, match=r"'body'.*the worker supplies"):
        parameters.bind(("a",), {"body": "b"})
    with pytest.raises(InvalidRequest, match="takes 1 positional argument"):
        parameters.bind(("a", "b"), {})
