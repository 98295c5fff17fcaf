"""Plain JSON skips conversion, without accepting anything that conversion would reject."""

import dataclasses
import math
from http import HTTPMethod
from typing import Any

import pytest

from tq.serialization.json_values import ConversionError
from tq.serialization.typed_json import build_converter


@dataclasses.dataclass
class Growing:
    counts: dict[str, int]

    def __post_init__(self) -> None:
        self.counts["copies"] += 1


@dataclasses.dataclass
class OwnInit:
    number: int

    def __init__(self, number: int) -> None:
        self.number = number + 1


@dataclasses.dataclass
class OwnSetter:
    number: int

    def __setattr__(self, name: str, value: int) -> None:
        super().__setattr__(name, value + 1)


@dataclasses.dataclass(frozen=True, slots=True)
class Line:
    price: float


@dataclasses.dataclass
class Order:
    lines: list[Line]


def test_passive_dataclasses_need_no_round_trip(monkeypatch: pytest.MonkeyPatch) -> None:
    converter, orders = build_converter(list[Order]), [Order([Line(1.5), Line(2)]), Order([]), Order([Line(3)])]
    monkeypatch.delattr(Order, "__init__")
    assert converter.to_json(orders) == list(map(dataclasses.asdict, orders))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict, {"a": [1.5, {"b": None}]}),
        (list[dict[str, Any]], [{"a": 1}, {}]),
        (dict[str, list[float | None]] | None, {"a": [1, 1.5, None, 10**400]}),
    ],
)
def test_plain_value_is_not_copied(hint: Any, value: Any) -> None:
    converter = build_converter(hint)
    assert converter.to_json(value) is value
    assert converter.from_json(value) is value


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict, {"a": (1,)}),
        (dict, {"tq:entries": [["a", 1]]}),
        (dict[int, int], {"1": 1}),
        (list[dict[str, float]], [{"a": 1}, {"a": math.nan}]),
        (list[list[str]], [[HTTPMethod.GET]]),
        (list[list[str]], ["ab"]),
        (OwnInit, OwnInit(1)),
        (OwnSetter, OwnSetter(1)),
        (Order, Order([Line(math.inf)])),
        (list[Growing], [Growing({"copies": 0})]),
    ],
)
def test_value_that_would_change_is_rejected(hint: Any, value: Any) -> None:
    with pytest.raises(ConversionError):
        build_converter(hint).to_json(value)
