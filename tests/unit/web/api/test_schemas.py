"""Arguments of HTTP: what is taken, out of JSON and out of an address, is what the schema says."""

from __future__ import annotations

from typing import Any

import pytest

from tq.errors import InvalidRequest
from tq.web.api.schemas import Base64, Choice, Either, Flag, Kind, Line, Many, Maybe, Name, Number, Texts, Whole
from tq.web.api.tasks import TASK, UUID


@pytest.mark.parametrize(
    ("kind", "value", "found"),
    [
        (Name(), "mail/eu ü", "mail/eu ü"),
        (Whole(0, 9), 5.0, 5),
        (Number(0, 9), 0.5, 0.5),
        (Maybe(Whole()), None, None),
        (Many(Name(), 1, 2), ["a", "a"], ["a", "a"]),
        (Base64(), "/w==", b"\xff"),
        (Texts(1), {"a": ""}, {"a": ""}),
        (Either(string=Name(), array=Many(Name())), ["a"], ["a"]),
        (UUID, "0192F3C48B1E7C3A9D512F6E8A4B7C90", "0192F3C48B1E7C3A9D512F6E8A4B7C90"),
    ],
)
def test_taken(kind: Kind, value: Any, found: Any) -> None:
    assert kind.read("x", value) == found


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Name(), " a"), (Name(), "a\n"), (Name(), ""), (Name(), "a" * 129), (Name(), "\ud800"), (Name(), 5), (Line(), "a\0"),
        (Whole(0, 9), 5.5), (Whole(0, 9), True), (Whole(0, 9), 10), (Whole(0, 9), "5"), (Number(0, 9), float("nan")), (Flag(), 1), (Flag(), "true"),
        (Choice("a"), "b"), (Choice("a"), ["a"]), (Many(Name(), 1, 2), []), (Many(Name(), 0, 9, is_set=True), ["a", "a"]), (Many(Name()), "a"),
        (Base64(), "/w="), (Base64(), "ü"), (Base64(), None), (Texts(1), {"a": 1}), (Texts(0), {"a": ""}), (UUID, "-" * 32),
        (TASK, {"type": "t", "delay": 1, "not_before": 1}), (TASK, {}), (TASK, {"type": "t", "typo": 1}), (TASK, []),
    ],
)  # fmt: skip
def test_refused(kind: Kind, value: Any) -> None:
    with pytest.raises(InvalidRequest):
        kind.read("x", value)


@pytest.mark.parametrize(
    ("kind", "texts", "found"),
    [
        (Whole(), ["12"], 12), (Number(), ["1.5e1"], 15.0), (Flag(), ["true"], True), (Many(Name()), ["a", "b"], ["a", "b"]),
        (Maybe(Whole()), [""], None), (Texts(2), ["a=b=c"], {"a": "b=c"}),
    ],
)  # fmt: skip
def test_of_an_address(kind: Kind, texts: list[str], found: Any) -> None:
    assert kind.parse("x", texts) == found


@pytest.mark.parametrize(
    ("kind", "texts"),
    [
        (Whole(), ["1_0"]), (Whole(), [" 1"]), (Whole(), ["١"]), (Whole(), ["1", "2"]), (Number(), ["nan"]), (Number(), ["1e999"]), (Number(), ["9" * 5_000]),
        (Flag(), ["yes"]), (Texts(1), ["a"]), (TASK, ["{}"]),
    ],
)  # fmt: skip
def test_refused_in_an_address(kind: Kind, texts: list[str]) -> None:
    with pytest.raises(InvalidRequest):
        kind.parse("x", texts)


def test_a_list_is_counted_before_its_items_are_read() -> None:
    with pytest.raises(InvalidRequest) as raised:
        Many(Whole(), 0, 2).read("numbers", ["x"] * 3)
    assert raised.value.detail["field"] == "numbers"
