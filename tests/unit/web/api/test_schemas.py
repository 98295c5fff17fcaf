"""Validation of API arguments from JSON and from URLs."""

from typing import Any

import pytest

from tq.errors import InvalidRequest
from tq.web.api.schemas import (
    Array,
    Base64,
    Boolean,
    Choice,
    Integer,
    Name,
    Nullable,
    Number,
    OneOf,
    SingleLine,
    StringMap,
    Validator,
)
from tq.web.api.tasks import TASK, UUID


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (Name(), "mail/eu ü", "mail/eu ü"),
        (Integer(0, 9), 5.0, 5),
        (Number(0, 9), 0.5, 0.5),
        (Nullable(Integer()), None, None),
        (Array(Name(), 1, 2), ["a", "a"], ["a", "a"]),
        (Base64(), "/w==", b"\xff"),
        (StringMap(1), {"a": ""}, {"a": ""}),
        (OneOf(string=Name(), array=Array(Name())), ["a"], ["a"]),
        (UUID, "0192F3C48B1E7C3A9D512F6E8A4B7C90", "0192F3C48B1E7C3A9D512F6E8A4B7C90"),
    ],
)
def test_valid_json_value_is_accepted(kind: Validator, value: Any, expected: Any) -> None:
    assert kind.validate("x", value) == expected


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Name(), " a"),
        (Name(), "a\n"),
        (Name(), ""),
        (Name(), "a" * 129),
        (Name(), "\ud800"),
        (Name(), 5),
        (SingleLine(), "a\0"),
        (Integer(0, 9), 5.5),
        (Integer(0, 9), True),
        (Integer(0, 9), 10),
        (Integer(0, 9), "5"),
        (Number(0, 9), float("nan")),
        (Boolean(), 1),
        (Boolean(), "true"),
        (Choice("a"), "b"),
        (Choice("a"), ["a"]),
        (Array(Name(), 1, 2), []),
        (Array(Name(), 0, 9, is_unique=True), ["a", "a"]),
        (Array(Name()), "a"),
        (Base64(), "/w="),
        (Base64(), "ü"),
        (Base64(), None),
        (StringMap(1), {"a": 1}),
        (StringMap(0), {"a": ""}),
        (UUID, "-" * 32),
        (TASK, {"type": "t", "delay": 1, "not_before": 1}),
        (TASK, {}),
        (TASK, {"type": "t", "typo": 1}),
        (TASK, []),
    ],
)
def test_invalid_json_value_is_rejected(kind: Validator, value: Any) -> None:
    with pytest.raises(InvalidRequest):
        kind.validate("x", value)


@pytest.mark.parametrize(
    ("kind", "texts", "expected"),
    [
        (Integer(), ["12"], 12),
        (Number(), ["1.5e1"], 15.0),
        (Boolean(), ["true"], True),
        (Array(Name()), ["a", "b"], ["a", "b"]),
        (Nullable(Integer()), [""], None),
        (StringMap(2), ["a=b=c"], {"a": "b=c"}),
    ],
)
def test_valid_query_value_is_accepted(kind: Validator, texts: list[str], expected: Any) -> None:
    assert kind.parse("x", texts) == expected


@pytest.mark.parametrize(
    ("kind", "texts"),
    [
        (Integer(), ["1_0"]),
        (Integer(), [" 1"]),
        (Integer(), ["١"]),
        (Integer(), ["1", "2"]),
        (Number(), ["nan"]),
        (Number(), ["1e999"]),
        (Number(), ["9" * 5_000]),
        (Boolean(), ["yes"]),
        (StringMap(1), ["a"]),
        (TASK, ["{}"]),
    ],
)
def test_invalid_query_value_is_rejected(kind: Validator, texts: list[str]) -> None:
    with pytest.raises(InvalidRequest):
        kind.parse("x", texts)


def test_string_map_error_reports_the_malformed_entry() -> None:
    with pytest.raises(InvalidRequest, match="malformed"):
        StringMap(2).parse("headers", ["a=b", "malformed"])


def test_a_list_is_counted_before_its_items_are_read() -> None:
    with pytest.raises(InvalidRequest) as raised:
        Array(Integer(), 0, 2).validate("numbers", ["x"] * 3)
    assert raised.value.detail["field"] == "numbers"
