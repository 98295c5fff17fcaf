"""Untyped values are accepted only if JSON preserves them. Problems are reported with their location."""

import enum
import json
import math
from decimal import Decimal
from typing import Any

import pytest

from tq.serialization.json_values import DEPTH_MAX, find_problem


class Colour(enum.StrEnum):
    RED = "red"


class Name(str):
    __slots__ = ()


CARRIED: list[Any] = [
    None,
    True,
    0,
    -(2**70),
    1.5,
    1e308,
    "",
    "ünïcode \U0001f600",
    [],
    {},
    [1, "a", None],
    {"a": {"b": [1.5, [], {}]}},
    {"": 1, "a b": 2},
    [[[]]],
    Name("x"),
    [Name("x")],
]


@pytest.mark.parametrize("value", CARRIED, ids=repr)
def test_plain_json_is_accepted(value: Any) -> None:
    assert find_problem(value) is None
    assert json.loads(json.dumps(value)) == value


@pytest.mark.parametrize(
    ("value", "location", "expected_text"),
    [
        ({1, 2}, "", "type set cannot be serialized as JSON. Add a `set` type hint"),
        ([0, 1, 2, {"x": {1}}], "[3].x", "type set cannot be serialized"),
        (frozenset(), "", "type frozenset cannot"),
        ((1, 2), "", "`tuple` type hint"),
        ({"a": [(1,)]}, ".a[0]", "type tuple"),
        (b"x", "", "`bytes` type hint"),
        (math.nan, "", "JSON cannot represent nan"),
        ([1.0, -math.inf], "[1]", "JSON cannot represent -inf"),
        ({"a b": {"c": math.inf}}, "['a b'].c", "cannot represent inf"),
        ({1: "a"}, "", "`dict[int, ...]`"),
        ({"a": {None: 1}}, ".a", "key None is not a string"),
        ({"a": {Name("x"): 1}}, ".a", "is not a string"),
        (Colour.RED, "", "type Colour cannot be serialized"),
        ([Colour.RED], "[0]", "type Colour"),
        (Decimal(1), "", "type Decimal"),
        (object(), "", "type object cannot"),
        ([len], "[0]", "type builtin_function_or_method"),
    ],
)
def test_problem_is_reported_with_its_location(value: Any, location: str, expected_text: str) -> None:
    fault = find_problem(value)
    assert fault is not None
    assert fault.location == location
    assert expected_text in fault.reason


def test_self_containing_value_is_rejected() -> None:
    loop: list[Any] = []
    loop.append(loop)
    fault = find_problem(loop)
    assert fault is not None
    assert "contains itself" in fault.reason
    deep: Any = 1
    for _ in range(DEPTH_MAX):
        deep = [deep]
    assert find_problem(deep) is None
    assert find_problem([[deep]]) is not None
