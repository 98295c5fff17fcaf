"""A typed value arrives unchanged or is rejected at submission with its location. Incoming data is never coerced."""

import datetime
import decimal
import json
import logging
import typing
import uuid
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.app import shapes
from tests.unit.app.shapes import ROUND_TRIPS, Cat, Colour, Dog, Item, Kitten, Level, Order, Page, Point, Where
from tq.serialization.json_values import SCALARS, ConversionError
from tq.serialization.typed_json import UnresolvedHint, build_converter, unwrap_hint


def travel(hint: Any, value: Any) -> Any:
    carrier = build_converter(hint)
    text = json.dumps(carrier.to_json(value), allow_nan=False)
    return build_converter(hint).from_json(json.loads(text))


@pytest.mark.parametrize(("hint", "value"), ROUND_TRIPS, ids=lambda part: str(part)[:60])
def test_round_trip(hint: Any, value: Any) -> None:
    back = travel(hint, value)
    assert back == value
    assert type(back) is type(value)
    if isinstance(value, datetime.datetime):
        assert back.utcoffset() == value.utcoffset()


@pytest.mark.parametrize(("hint", "value"), ROUND_TRIPS, ids=lambda part: str(part)[:60])
def test_scalars_pass_through(hint: Any, value: Any) -> None:
    carrier = build_converter(hint)
    if value.__class__ in carrier.passthrough_types:
        assert carrier.to_json(value) is value
        assert carrier.from_json(value) is value
        assert value.__class__ in SCALARS


def test_abstract_types_accept_what_type_checkers_accept() -> None:
    assert travel(Sequence[int], (1, 2)) == [1, 2]
    assert travel(Iterable[int], [1, 2]) == [1, 2]
    assert travel(Mapping[str, int], OrderedDict(a=1)) == {"a": 1}
    assert travel(list[int], (1, 2)) == [1, 2]
    assert travel(tuple[int, ...], [1, 2]) == (1, 2)
    assert travel(typing.Final[int], 1) == 1
    assert travel(shapes.T, 1) == 1
    assert travel(typing.NoReturn, None) is None


NOW = datetime.datetime(2026, 1, 2)  # This datetime is naive.

REFUSED: list[tuple[Any, Any, str, str]] = [
    # Scalars
    (str, 5, "", "must be str, not an int (5)"),
    (int, "5", "", "must be int, not a str ('5')"),
    (int, 1.0, "", "must be int, not a float"),
    (bool, 1, "", "must be bool, not an int"),
    (int | None, "5", "", "must be int or None, not a str"),
    (float, float("nan"), "", "JSON cannot represent nan"),
    (None, 1, "", "must be None, not an int"),
    (str, Colour.RED, "", "must be str, not a Colour"),
    # Values that JSON cannot represent
    (Any, {1}, "", "type set cannot be serialized"),
    (list[Any], [1, {2}], "[1]", "type set cannot"),
    (list[Any], [(1,)], "[0]", "type tuple"),
    (dict[str, Any], {"a": {"b": {1}}}, ".a.b", "type set cannot"),
    (Any, {1: "a"}, "", "key 1 is not a string"),
    (list[float], [float("inf")], "[0]", "cannot represent inf"),
    (dict, {"a": object()}, ".a", "type object cannot"),
    # Values that do not match the hint
    (list[int], ["a"], "[0]", "must be int, not a str ('a')"),
    (list[int], "12", "", "must be list[int], not a str ('12')"),
    (list[str], "ab", "", "must be list[str], not a str"),
    (list[int], {1: 2}, "", "must be list[int], not a dict"),
    (dict[str, int], {"a": "b"}, ".a", "must be int, not a str"),
    (dict[str, int], {1: 2}, "", "key 1: must be str, not an int (1)"),
    (tuple[int, str], (1,), "", "must have 2 items to match tuple[int, str], not 1"),
    (tuple[int, str], (1, 2), "[1]", "must be str, not an int (2)"),
    (Item, {"name": "a", "price": "1"}, "", "must be Item, not a dict"),
    (Item, Item("a", 5), ".price", ""),  # type: ignore[arg-type]
    (Item, Item("a", decimal.Decimal(1), ["x", 5]), ".tags[1]", "must be str, not an int (5)"),  # type: ignore[list-item]
    (list[Order], [1], "[0]", "must be Order, not an int (1)"),
    (Cat, Kitten(1, 2), "", "a Kitten would be deserialized as a Cat"),
    (Cat | Dog, Kitten(1), "", "a Kitten would be deserialized as a Cat"),
    (Cat | Dog, 5, "", "5 does not match"),
    (Colour, "red", "", ""),
    (Level, 7, "", ""),
    (Where, {"city": "a", "street": "b"}, "", "Where has no field street"),
    (Where, {}, ".city", "'city'"),
    (typing.Literal["a"], "b", "", ""),
    (Page[int], Page(rows=["a"]), ".rows[0]", "must be int"),  # type: ignore[list-item]
    (datetime.datetime, NOW, "", "has no time zone"),
    (datetime.datetime, datetime.date(2026, 1, 2), "", ""),
    (datetime.date, NOW, "", ""),
    (bytes, bytearray(b"a"), "", "must be bytes, not a bytearray"),
    (uuid.UUID, "00000000-0000-0000-0000-000000000001", "", "must be UUID, not a str"),
    # Unserializable types
    (logging.Logger, logging.getLogger(), "", "the type Logger cannot be serialized as JSON"),
    (
        UnresolvedHint("Hidden", "name 'Hidden' is not defined"),
        1,
        "",
        "the type Hidden cannot be found (name 'Hidden' is not defined)",
    ),
]


@pytest.mark.parametrize(
    ("hint", "value", "location", "expected_text"),
    REFUSED,
    ids=[f"{hint!s:.50}-{expected_text:.50}" for hint, _, _, expected_text in REFUSED],
)
def test_invalid_value_is_rejected_when_serializing(hint: Any, value: Any, location: str, expected_text: str) -> None:
    with pytest.raises(ConversionError) as caught:
        travel(hint, value)
    assert caught.value.problem.location == location
    assert expected_text in caught.value.problem.reason
    assert caught.value.problem.reason.strip()


ARRIVED: list[tuple[Any, Any, str, str]] = [
    (int, "5", "", "must be int, not a string ('5')"),
    (str, None, "", "must be str, not null"),
    (list[str], "ab", "", "must be a list to match list[str], not a string"),
    (list, {}, "", "must be a list"),
    (dict[str, int], [1], "", "must be an object"),
    (tuple[int, int], [1, 2, 3], "", "must have 2 items to match tuple[int, int], not 3"),
    (tuple[int, int], "ab", "", "must be a list"),
    (Item, {"name": "a"}, ".price", "'price' is missing"),
    (Item, {"name": "a", "price": "1", "weight": 3}, "", "Item has no field weight"),
    (Item, [], "", "must be an object to match Item, not a list"),
    (list[Item], [{"name": "a", "price": "1"}, {"name": 5, "price": "1"}], "[1].name", "must be str, not a number (5)"),
    (Item, {"name": "a", "price": "x"}, ".price", "'x' is not a decimal number"),
    (Colour, "blue", "", "'blue' is not a valid Colour"),
    (datetime.datetime, "2026-01-02T03:04:05", "", "has no time zone"),
    (datetime.datetime, "soon", "", "soon"),
    (bytes, "***", "", "base64"),
    (uuid.UUID, 5, "", "must be a string"),
    (datetime.timedelta, "soon", "", "must be a number of seconds"),
    (datetime.timedelta, 1e300, "", "cannot be read as timedelta"),
    (Point, {"x": 1}, "", "must be a list"),
    (Cat | Dog, {"fins": 2}, "", "does not match"),
]


@pytest.mark.parametrize(("hint", "plain", "location", "expected_text"), ARRIVED, ids=lambda part: str(part)[:50])
def test_invalid_data_is_rejected_when_deserializing(hint: Any, plain: Any, location: str, expected_text: str) -> None:
    """Such data can come from another language, another version of the code, or a shell."""
    with pytest.raises(ConversionError) as caught:
        build_converter(hint).from_json(plain)
    assert caught.value.problem.location == location
    assert expected_text in caught.value.problem.reason
    assert caught.value.problem.reason.strip()


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text()
    | st.binary()
    | st.sets(st.integers(), max_size=2),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text() | st.integers(), inner, max_size=3) | st.tuples(inner)
    ),
    max_leaves=6,
)


@given(
    value=JSON,
    hint=st.sampled_from(
        [
            Any,
            list,
            dict,
            list[Any],
            dict[str, Any],
            tuple[Any, ...],
            list[int],
            str | list[str],
            float | None,
            list[float],
            dict[str, int],
        ]
    ),
)
def test_any_value_round_trips_or_is_rejected(value: Any, hint: Any) -> None:
    """A list and a tuple count as equal, because the type hint decides which one is built."""
    try:
        back = travel(hint, value)
    except ConversionError:
        return
    if isinstance(value, tuple):
        value = list(value)
    assert (list(back) if isinstance(back, tuple) else back) == value


@pytest.mark.parametrize(
    ("hint", "value", "is_flat"),
    [
        (list[int], [1, True, 2**70], True),
        (list[str], ["a"] * 1000, True),
        (list[float], [1.5, 2, -0.0], True),
        (Sequence[str], ["a"], True),
        (dict[str, int], {"a": 1}, True),
        (Mapping[str, float], {"a": 1.5}, True),
        (list[float], [1.5, float("nan")], False),
        (list[int], [1.5], False),
        (list[int], (1,), False),
        (dict[str, int], {1: 1}, False),
        (dict[str, int], {"a": "b"}, False),
        (list[int], ["1"], False),
        (list[float], ["1"], False),
    ],
)
def test_flat_containers_pass_through(hint: Any, value: Any, is_flat: bool) -> None:
    carrier = build_converter(hint)
    if is_flat:
        assert carrier.to_json(value) is value
        assert carrier.from_json(value) is value
        return
    try:
        plain = carrier.to_json(value)
    except ConversionError:
        return
    assert plain is not value


def test_type_that_refers_only_to_itself_is_rejected() -> None:
    loop: Any = typing.cast("Any", typing.NewType)("Loop", int)
    loop.__supertype__ = loop  # Like `type Loop = Loop`, which needs Python 3.12.
    with pytest.raises(ConversionError, match="Loop"):
        unwrap_hint(loop)


def test_qualifiers_are_unwrapped() -> None:
    assert unwrap_hint(typing.Annotated[int, 1]) is int


def test_type_aliases_round_trip() -> None:
    names: dict[str, Any] = {"Item": Item}
    exec(
        "type Cart = list[Item]\ntype Text = str\ntype Pair[T] = tuple[T, T]\n"
        "type Json = dict[str, Json] | list[Json] | int",
        names,
    )
    assert travel(names["Json"], {"a": [1, {"b": []}]}) == {"a": [1, {"b": []}]}
    assert travel(names["Pair"][Item], (Item("a", decimal.Decimal(1)),) * 2) == (Item("a", decimal.Decimal(1)),) * 2
    assert travel(names["Cart"], [Item("a", decimal.Decimal(1))]) == [Item("a", decimal.Decimal(1))]
    assert travel(names["Text"], "a") == "a"
    assert travel(names["Text"] | None, None) is None
    cart = names["Cart"]
    assert travel(dict[str, cart], {"a": []}) == {"a": []}
    with pytest.raises(ConversionError, match="must be str"):
        travel(names["Text"], 5)
