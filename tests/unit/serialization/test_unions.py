"""How union members are distinguished. ``test_types.py`` has more cases."""

import dataclasses
import typing
import uuid
from typing import Any

import pytest

from tests.unit.app.shapes import Cat, Colour, Dog, Level, UserId
from tq.serialization.json_values import ConversionError
from tq.serialization.resolve_field_types import evaluate_annotation
from tq.serialization.typed_json import build_converter
from tq.serialization.unions import is_union, union_members

ID = uuid.UUID(int=1)


@dataclasses.dataclass
class Wolf:
    lives: int


@pytest.mark.parametrize(
    ("union", "value", "plain"),
    [
        (Cat | Dog, Dog("w"), {"bark": "w", "lives": 1}),
        (Cat | Wolf, Cat(1), {"lives": 1}),
        (Cat | Wolf, Wolf(1), {"tq:Wolf": {"lives": 1}}),
        (Wolf | Cat, Wolf(1), {"lives": 1}),
        (str | uuid.UUID, "a", "a"),
        (str | uuid.UUID, ID, {"tq:UUID": str(ID)}),
        (uuid.UUID | str, ID, str(ID)),
        (uuid.UUID | str, "a", "a"),
        (uuid.UUID | str, str(ID), {"tq:str": str(ID)}),
        (list[Cat] | list[Wolf], [Wolf(1)], {"tq:list[Wolf]": [{"lives": 1}]}),
        (Cat | dict[str, Any], {"tq:Cat": 1}, {"tq:dict[str, Any]": {"tq:Cat": 1}}),
        (Cat | dict[str, Any], {"tq:Other": 1}, {"tq:Other": 1}),
    ],
    ids=str,
)
def test_ambiguous_value_is_tagged(union: Any, value: Any, plain: Any) -> None:
    carrier = build_converter(union)
    assert carrier.to_json(value) == plain
    back = carrier.from_json(plain)
    assert back == value
    assert type(back) is type(value)


def test_declaration_order_decides() -> None:
    """Python considers ``A | B`` and ``B | A`` equal, but they read the same object differently."""
    assert build_converter(Cat | Wolf).from_json({"lives": 1}) == Cat(1)
    assert build_converter(Wolf | Cat).from_json({"lives": 1}) == Wolf(1)
    assert build_converter(list[Cat | Wolf]).from_json([{"lives": 1}]) == [Cat(1)]
    assert build_converter(list[Wolf | Cat]).from_json([{"lives": 1}]) == [Wolf(1)]


def test_members_with_the_same_name_are_numbered() -> None:
    other = dataclasses.make_dataclass("Wolf", [("lives", int)])
    carrier = build_converter(Wolf | other)
    assert carrier.to_json(other(1)) == {"tq:Wolf#2": {"lives": 1}}
    assert carrier.from_json({"tq:Wolf#2": {"lives": 1}}) == other(1)


def test_value_matching_no_member_is_rejected() -> None:
    carrier = build_converter(Cat | Dog | Level | None)
    with pytest.raises(ConversionError, match=r"'x' does not match Cat \| Dog \| Level \| None"):
        carrier.from_json("x")
    with pytest.raises(ConversionError, match=r"'x' does not match Cat \| Dog \| Level \| None"):
        carrier.to_json("x")
    with pytest.raises(ConversionError) as caught:
        carrier.to_json(Dog(5))  # type: ignore[arg-type]
    assert caught.value.problem == (".bark", "must be str, not an int (5)")


def test_members_of_any_supported_type() -> None:
    carrier = build_converter(UserId | list[int] | typing.Literal["all"] | Colour)
    for value in (5, [5], "all", Colour.RED):
        assert carrier.from_json(carrier.to_json(value)) == value
    with pytest.raises(ConversionError):
        carrier.to_json("none")


def test_union_detection() -> None:
    assert [is_union(hint) for hint in (int | str, typing.Optional[int], typing.Union[int, str], int, list[int])] == [  # noqa: UP007, UP045
        True,
        True,
        True,
        False,
        False,
    ]
    assert union_members(int | None) == (int, type(None))


Ways = list["Ways"] | tuple["Ways", ...] | int


@pytest.mark.parametrize("leaf", [1, "x"])
def test_recursive_union_does_not_take_exponential_time(leaf: Any) -> None:
    """Without memoization, each level doubles the time, even for a manually written payload."""
    value = plain = leaf
    for _ in range(60):
        value, plain = (value,), [plain]
    carrier = build_converter(evaluate_annotation("Ways", globals()))
    if leaf == 1:
        assert carrier.to_json(value) == plain
        assert carrier.from_json(plain) == plain
        return
    for convert, argument in ((carrier.to_json, value), (carrier.from_json, plain)):
        with pytest.raises(ConversionError) as caught:
            convert(argument)
        assert len(str(caught.value)) < 2_000
