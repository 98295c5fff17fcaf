"""How handlers request resources."""

import functools
from collections.abc import Callable
from typing import Any

import pytest

import tq
from tq.calls.resource_marker import requested_resources, resource
from tq.errors import NotInHandler


class Pool:
    size = 3


def test_marker_names_the_parameter_or_another_resource() -> None:
    def handler(to: str, body: str = "", *, db: Pool = resource(), cache: Pool = resource("redis")) -> None: ...

    assert requested_resources(handler) == {"db": "db", "cache": "redis"}


def test_wrapper_requests_the_same_resources() -> None:
    def handler(db: Pool = resource()) -> None: ...

    @functools.wraps(handler)
    def wrapper(*args: Any, **kwargs: Any) -> None: ...

    assert requested_resources(wrapper) == {"db": "db"}


@pytest.mark.parametrize("function", [dict, print, lambda payload, ctx: None])
def test_other_callables_request_nothing(function: Callable[..., Any]) -> None:
    assert requested_resources(function) == {}


def test_using_the_marker_directly_is_explained() -> None:
    def handler(db: Pool = resource("pool")) -> int:
        return db.size

    assert handler(Pool()) == 3
    with pytest.raises(NotInHandler, match=r"\.size on `resource\('pool'\)`"):
        handler()
    assert not hasattr(resource("pool"), "__wrapped__"), "tools look for such names"


def test_resource_is_exported_from_tq() -> None:
    assert tq.resource is resource
