"""Formatting of locations, values and types in serialization errors."""

from tests.unit.app.shapes import Item
from tq.serialization.error_text import format_location, json_type_name, short_repr, type_name, with_article


def test_location_formatting() -> None:
    assert [format_location(key) for key in ("x", "a b", "", 3)] == [".x", "['a b']", "['']", "[3]"]


def test_value_formatting() -> None:
    assert [with_article(kind) for kind in (int, set, object, Item)] == ["an int", "a set", "an object", "an Item"]
    assert [json_type_name(value) for value in ("", 1, 1.5, True, None, [], {}, {1})] == [
        "a string",
        "a number",
        "a number",
        "true or false",
        "null",
        "a list",
        "an object",
        "a set",
    ]
    assert short_repr("x" * 100) == "'" + "x" * 76 + "..."
    assert short_repr(5) == "5"


def test_type_formatting() -> None:
    assert [type_name(hint) for hint in (Item, list[int], int | None)] == ["Item", "list[int]", "int | None"]
