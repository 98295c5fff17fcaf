"""The JSON format of release 0.1.0 must not change: its tasks may still be queued, and its workers read ours."""

import collections
import dataclasses
import enum
import typing
from collections.abc import Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal
from uuid import UUID

import pytest

from tests.support.json_forms import json_codec
from tests.unit.app.shapes import ORDER, Cat, Colour, Dog, Email, Item, Level, Node, Order, Page, Point, UserId, Where
from tq.serialization.codecs import JsonCodec

ID = UUID(int=5)


class Handle(str):
    __slots__ = ()


class Mode(enum.Enum):
    ANY = None
    FAST = "fast"
    PAIR = [1, 2]


@dataclasses.dataclass
class Mapped:
    payload: dict[str, Any]


@dataclasses.dataclass
class Listed:
    payload: list[Any]


STORED_VALUES: list[tuple[Any, Any, str]] = [
    (int, 2**70, "1180591620717411303424"),
    (float, 1, "1"),
    (float, 1.5, "1.5"),
    (int, True, "true"),
    (str | None, None, "null"),
    (Handle, Handle("a"), '"a"'),
    (Handle, "a", '"a"'),
    (str, Handle("a"), '"a"'),
    (list[bytes], [b"\xff"], '["/w=="]'),
    (UUID, ID, f'"{ID}"'),
    (Decimal, Decimal("1.10"), '"1.10"'),
    (Path, Path("/a/b"), '"/a/b"'),
    (date, date(2026, 1, 2), '"2026-01-02"'),
    (time, time(1, 2, tzinfo=UTC), '"01:02:00+00:00"'),
    (timedelta, timedelta(days=3, microseconds=7), "259200.000007"),
    (Colour, Colour.RED, '"red"'),
    (Level, Level.HIGH, "2"),
    (Mode, Mode.PAIR, "[1,2]"),
    (Mode | None, Mode.ANY, "null"),
    (Mode | None, Mode.FAST, '"fast"'),
    (Literal["a", 1], 1, "1"),
    (Literal[Level.LOW, 1], 1, "1"),
    (Literal[Colour.RED], Colour.RED, '"red"'),
    (UserId, 5, "5"),
    (Email, "a", '"a"'),
    # Containers
    (tuple[int, str], (1, "a"), '[1,"a"]'),
    (tuple[()], (), "[]"),
    (dict, {"a": [1]}, '{"a":[1]}'),
    (dict[str, float], {"a": 1}, '{"a":1}'),
    (dict[UUID, int], {ID: 1}, f'{{"{ID}":1}}'),
    (dict[Colour, int], {Colour.RED: 1}, '{"red":1}'),
    (Mapping[str, int], collections.OrderedDict(a=1), '{"a":1}'),
    (collections.Counter[str], collections.Counter({"a": 1.5}), '{"a":1.5}'),  # type: ignore[dict-item]
    # Classes
    (Item, Item("a", Decimal(1), ["b"]), '{"name":"a","price":"1","tags":["b"]}'),
    (Page[Item], Page(rows=[Item("a", Decimal(1))]), '{"rows":[{"name":"a","price":"1","tags":[]}]}'),
    (Node, Node(1, Node(2)), '{"value":1,"left":{"value":2,"left":null,"right":null},"right":null}'),
    (Where, {"city": "Oslo", "zip": 5}, '{"city":"Oslo","zip":5}'),
    (Point, Point(1, 2), "[1,2]"),
    (
        Order,
        ORDER,
        '{"id":"00000000-0000-0000-0000-000000000007","items":[{"name":"tea","price":"1.10","tags":["hot"]},{"name":"mug","price":"5","tags":[]}],'
        '"at":"2026-11-26T12:30:15.250000+00:00","colour":"green","parent":null}',
    ),
    # Unions
    (Cat | Dog, Dog("w"), '{"bark":"w","lives":1}'),
    (Dog | Cat | None, Cat(1), '{"lives":1}'),
    (list[Cat | Dog], [Cat(1), Dog("w", 2)], '[{"lives":1},{"bark":"w","lives":2}]'),
    (Item | str, "x", '"x"'),
    (int | list[Item], [Item("a", Decimal(1))], '[{"name":"a","price":"1","tags":[]}]'),
    (UUID | int, ID, f'"{ID}"'),
    (datetime | date, date(2026, 1, 2), '"2026-01-02"'),
    (datetime | date, datetime(2026, 1, 2, tzinfo=UTC), '"2026-01-02T00:00:00+00:00"'),
    (timedelta | str, "1.50", '"1.50"'),
    (timedelta | str, timedelta(seconds=1.5), "1.5"),
    (Colour | Level | None, Level.LOW, "1"),
    (Literal[1] | Level, 1, "1"),
    (Level | float, 1.0, "1.0"),
    (Level | int, 1, "1"),
    (Level | int, 3, "3"),
    # A list could be read as a mapping or a set here.
    (dict[str, Any] | list[Any], [], "[]"),
    (dict[str, Any] | list[Any], [["a", 1]], '[["a",1]]'),
    (dict[str, Any] | list[Any], {}, "{}"),
    (dict[str, int] | tuple[int, ...], (), "[]"),
    (Mapped | Listed, Listed([]), '{"payload":[]}'),
    (Mapped | Listed, Listed([["a", 1]]), '{"payload":[["a",1]]}'),
    (set[Any] | list[list[int]], [[1]], "[[1]]"),
    # Lists and tuples are interchangeable.
    (list[int], (1, 2), "[1,2]"),
    (tuple[int, ...], [1, 2], "[1,2]"),
    (list[int] | tuple[int, ...], (1, 2), "[1,2]"),
    (tuple[int, ...] | list[int], [1, 2], "[1,2]"),
    (dict[str, int] | typing.OrderedDict[str, int], collections.OrderedDict(a=1), '{"a":1}'),
]
"""Rows of (type hint, value, JSON)."""


@pytest.mark.parametrize(("hint", "value", "text"), STORED_VALUES, ids=lambda part: str(part)[:40])
def test_format_is_unchanged(hint: Any, value: Any, text: str) -> None:
    codec = JsonCodec()
    assert json_codec().encode(value, hint) == ("application/json", text.encode())
    back = codec.decode(text.encode(), "application/json", hint)
    if isinstance(value, (list, tuple)) and type(back) in (list, tuple):
        assert list(back) == list(value)
    else:
        assert back == value
