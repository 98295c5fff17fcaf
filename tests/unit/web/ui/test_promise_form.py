"""The form that completes a promise converts its input to JSON of the declared type."""

import json
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, Field

from tq.client.models import TaskInfo
from tq.errors import InvalidRequest
from tq.model.enums import PROMISE_SCHEMA_HEADER
from tq.serialization.json_schema import build_schema
from tq.web.ui.promise_form import build_fields, get_result_schema, parse_form

TEXT = {"type": "string"}
DELIVERY = {
    "type": "object",
    "properties": {
        "signature": TEXT,
        "parts": {"type": "integer"},
        "at": {"anyOf": [{"type": "string", "format": "date"}, {"type": "null"}]},
        "note": TEXT,
        "boxes": {"type": "array", "items": TEXT},
        "size": {"enum": ["s", "l"]},
    },
    "required": ["signature", "parts", "at", "size"],
}


@pytest.mark.parametrize(
    ("schema", "typed", "answer"),
    [
        ({"type": "boolean"}, "true", True),
        ({"type": "integer"}, "7", 7),
        ({"type": "number"}, "7.5", 7.5),
        (TEXT, "7", "7"),
        (TEXT, "", ""),
        ({"enum": ["s", 2]}, "2", 2),
        ({"anyOf": [TEXT, {"type": "null"}]}, "", None),
        ({}, '{"a": [1]}', {"a": [1]}),
        ({"type": "object"}, "{}", {}),
        ({"type": "array", "items": {"anyOf": [TEXT, {"type": "null"}]}}, '["a", null]', ["a", None]),
        ({**TEXT, "format": "date-time"}, " 2027-02-01 10:00 ", "2027-02-01T10:00:00"),
        ({**TEXT, "format": "time"}, "10:00", "10:00:00"),
    ],
)
def test_single_field_is_parsed(schema: Any, typed: str, answer: Any) -> None:
    fields = build_fields(schema)
    assert parse_form(fields, {"answer": [typed]}) == answer


def test_object_has_a_field_for_each_property() -> None:
    fields = build_fields(DELIVERY)
    assert [field.kind for field in fields] == ["text", "integer", "date", "text", "json", "choice"]
    form = {"answer.signature": ["ana\r\nb"], "answer.parts": ["2"], "answer.boxes": ['["a"]'], "answer.size": ['"l"']}
    assert parse_form(fields, form) == {"signature": "ana\nb", "parts": 2, "at": None, "boxes": ["a"], "size": "l"}


@pytest.mark.parametrize(
    ("schema", "typed", "pattern"),
    [
        ({"type": "boolean"}, "", "required"),
        ({"type": "integer"}, "7.5", "integer"),
        ({"type": "integer"}, "true", "integer"),
        ({"type": "boolean"}, "1", "must be true or false"),
        ({"enum": ["s", "l"]}, '"m"', "options"),
        ({"type": "number"}, "NaN", "must be a number"),
        ({}, "{", "JSON"),
        ({**TEXT, "format": "date-time"}, "1 Feb 2027 10:00", "date and time"),
        ({**TEXT, "format": "date-time"}, "", "required"),
        ({**TEXT, "format": "date"}, "2027-02-30", "date"),
        ({"type": "array", "items": TEXT}, '"a"', "schema"),
        ({"type": "array", "items": TEXT}, "[1]", "schema"),
        ({"type": "array", "items": {"properties": {"id": TEXT}, "required": ["id"]}}, "[{}]", "schema"),
    ],
)
def test_invalid_input_is_rejected(schema: Any, typed: str, pattern: str) -> None:
    with pytest.raises(InvalidRequest, match=pattern):
        parse_form(build_fields(schema), {"answer": [typed]})


@pytest.mark.parametrize(
    "header",
    [
        None,
        "",
        "{",
        "7",
        "[]",
        '{"type": 7}',
        '{"type": "object", "properties": [1]}',
        '{"anyOf": [1, {"type": "null"}]}',
        '{"enum": {}}',
        "[" * 99_999,
        '{"type": ["a"]}',
        '{"type": "object", "properties": {"a": 1}, "required": 7}',
    ],
)
def test_any_schema_header_yields_a_form(header: str | None) -> None:
    headers = {} if header is None else {PROMISE_SCHEMA_HEADER: header}
    fields = build_fields(get_result_schema(TaskInfo("1", "allowed", "q", "waiting", 150, headers=headers)))
    assert json.dumps(parse_form(fields, {field.name: ["{}"] for field in fields})) is not None


@dataclass
class Limits:
    owner: str | None
    cap: int | None = 100


class AliasedLimits(BaseModel):
    name: str | None = Field(alias="owner")
    cap: int | None = 100


@pytest.mark.parametrize("hint", [Limits, AliasedLimits])
@pytest.mark.parametrize(
    ("form", "cap"), [({}, {}), ({"answer.cap": ["5"]}, {"cap": 5}), ({"null.answer.cap": ["on"]}, {"cap": None})]
)
def test_empty_field_takes_its_default(hint: Any, form: dict[str, list[str]], cap: dict[str, Any]) -> None:
    assert parse_form(build_fields(build_schema(hint)), form) == {"owner": None, **cap}
