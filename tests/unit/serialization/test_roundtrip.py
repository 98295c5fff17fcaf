"""Differences between a value and its deserialized copy are reported with their location."""

import dataclasses
import enum
from collections import OrderedDict
from datetime import UTC, date, datetime
from typing import Any

import attrs
import pytest
from pydantic import SecretStr

from tq.serialization.roundtrip import find_difference


@attrs.frozen
class Point:
    x: int
    y: Any = 0


@dataclasses.dataclass(eq=False)
class Bag:
    """A class without ``__eq__``, whose fields are compared instead."""

    items: list[Any]


class Sub(Bag):
    pass


class Text(str):
    __slots__ = ()


class Kind(enum.IntEnum):
    A = 1


@pytest.mark.parametrize(
    ("sent", "back"),
    [
        (1, 1),
        ("a", "a"),
        (None, None),
        ([1, 2], (1, 2)),
        ((1,), [1]),
        ({"a": 1}, OrderedDict(a=1)),
        (Text("a"), "a"),
        (Point(1, [2]), Point(1, [2])),
        (Bag([Point(1)]), Bag([Point(1)])),
        ([], []),
        (2, 2.0),
    ],
)
def test_equivalent_values_have_no_difference(sent: Any, back: Any) -> None:
    assert find_difference(sent, back) is None


@pytest.mark.parametrize(
    ("sent", "back", "location", "expected_text"),
    [
        (1, 2, "", "1 would be deserialized as 2"),
        (
            SecretStr("a"),
            SecretStr("b"),
            "",
            "SecretStr('**********') would be deserialized as a value that is not equal",
        ),
        ("1", 1, "", "a str would be deserialized as an int"),
        ({1}, [1], "", "a set would be deserialized as a list"),
        ("ab", ["a", "b"], "", "a str would be deserialized as a list"),
        (Kind.A, 1, "", "a Kind would be deserialized as an int"),
        ([1, Point(1)], [1, Point(2)], "[1].x", "1 would be deserialized as 2"),
        ({"a": {"b c": 1}}, {"a": {"b c": 2}}, ".a['b c']", "1 would be deserialized as 2"),
        (Sub([1]), Bag([1]), "", "a Sub would be deserialized as a Bag"),
        (Bag([1]), Bag([1, 2]), ".items", "1 items would be deserialized as 2"),
        ({1: 2}, {"1": 2}, "", "the key 1 would change"),
        ({"a": 1}, {}, "", "1 entries would be deserialized as 0"),
        (Point(1), {"x": 1, "y": 0}, "", "a Point would be deserialized as a dict"),
    ],
)
def test_difference_is_reported_with_its_location(sent: Any, back: Any, location: str, expected_text: str) -> None:
    fault = find_difference(sent, back)
    assert fault is not None
    assert fault.location == location
    assert expected_text in fault.reason


@pytest.mark.parametrize("real", [date(2026, 1, 2), datetime(2026, 1, 2, tzinfo=UTC)])
def test_date_of_a_frozen_clock_equals_the_real_one(real: date) -> None:
    class Interchangeable(type):
        """A metaclass that accepts real instances, as freezegun's does."""

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, type(real))

    frozen_class: Any = Interchangeable("Frozen", (type(real),), {})
    subclass: Any = type("Subclass", (type(real),), {})
    frozen = frozen_class.fromisoformat(real.isoformat())
    assert find_difference(frozen, real) is None
    assert find_difference(real, frozen) is None
    assert find_difference(frozen, real.replace(day=3)) is not None
    assert find_difference(subclass.fromisoformat(real.isoformat()), real) is not None
