"""A ``Decimal`` argument is read from the digits of a JSON number."""

from dataclasses import dataclass
from decimal import Decimal as D
from typing import Any

import pytest

from tq import InvalidRequest, JsonCodec
from tq.serialization.codecs import Hints
from tq.web.api.exact_numbers import parse_fraction
from tq.web.api.responses import loads
from tq.web.api.tasks import Seconds, encode_json

DIGITS = "0.12345678901234567890123456789012345"


@dataclass
class Line:
    price: D
    weight: float
    extra: Any = None


@dataclass
class Tree:
    value: D | int
    child: Tree | list[Tree] | None = None


CASES = [
    *[(D, text, D(text)) for text in ("19.99", "19.90", "20", "-0.0", "1e-400", "1.0e1", "1E+5", DIGITS, "9" * 40)],
    (D | None, "0.10", D("0.10")),
    (list[D], '[1.5, 1.50, 2, "3.0"]', [D("1.5"), D("1.50"), D(2), D("3.0")]),
    (dict[str, tuple[D, float]], '{"é": [0.10, 0.10]}', {"é": (D("0.10"), 0.1)}),
    (Line, '{"price": 0.30, "weight": 0.30, "extra": [0.30]}', Line(D("0.30"), 0.3, [0.3])),
    (tuple[D, D | float, D | int, D | int], "[1.10, 1.10, 1, 1.10]", (D("1.10"), 1.1, 1, D("1.10"))),
    (Tree, '{"value": 1, "child": [{"value": 0.50}]}', Tree(1, [Tree(D("0.50"))])),
]


def decode(hint: Any, payload: bytes) -> Any:
    return JsonCodec().decode(payload, "application/json", Hints(other=float, price=hint))


@pytest.mark.parametrize("is_from_http", [False, True])
@pytest.mark.parametrize(("hint", "text", "expected"), CASES)
def test_number_keeps_its_digits(hint: Any, text: str, expected: Any, is_from_http: bool) -> None:
    payload = f'{{"other": 2.50, "price": {text}}}\n'.encode()
    if is_from_http:
        payload = encode_json(loads(payload, parse_fraction))
    assert repr(decode(hint, payload)) == repr({"other": 2.5, "price": expected})


@pytest.mark.parametrize("text", ["true", "null", "[1.5]", "NaN", '"1,5"', "1e99999999999999999999"])
def test_other_values_are_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest):
        decode(D, f'{{"price": {text}}}'.encode())


def test_option_of_a_request_is_an_ordinary_number() -> None:
    assert repr(Seconds.__metadata__[0].validate("timeout", loads("1.50", parse_fraction))) == "1.5"
